//! Functions whose input and result have types.

use std::fmt;
use std::marker::PhantomData;
use std::time::SystemTime;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{AnyCtx, FunctionCtx, Like};
#[cfg(feature = "async")]
use crate::AsyncCtx;
#[cfg(feature = "client")]
use crate::api;
use crate::json::{encode, takes_planned_time};
use crate::ops::calls::CallKind;
use crate::{Ctx, Error, Function, Pending, Result, Until};

/// A function that takes an `In` and returns an `Out`, both as JSON.
///
/// ```
/// use halfmoon::{App, Ctx, JsonFunction, Result};
///
/// const PRICE: JsonFunction<String, u32> = JsonFunction::new("price");
///
/// fn price(_: &mut Ctx, item: String) -> Result<u32> {
///     Ok(if item == "tea" { 3 } else { 5 })
/// }
///
/// fn two_teas(ctx: &mut Ctx) -> Result<u32> {
///     Ok(2 * PRICE.call(ctx, "tea")?)
/// }
///
/// let app = App::new().function_with(PRICE.declare(price).read_only());
/// ```
///
/// An input of another type does not compile.
/// ```compile_fail,E0277
/// # use halfmoon::{Ctx, JsonFunction, Result};
/// # const PRICE: JsonFunction<String, u32> = JsonFunction::new("price");
/// fn tea(ctx: &mut Ctx) -> Result<u32> { PRICE.call(ctx, 17) }
/// ```
/// Nor does a result of another type,
/// ```compile_fail,E0308
/// # use halfmoon::{Ctx, JsonFunction, Result};
/// # const PRICE: JsonFunction<String, u32> = JsonFunction::new("price");
/// fn tea(ctx: &mut Ctx) -> Result<String> { PRICE.call(ctx, "tea") }
/// ```
/// an undo call with another input,
/// ```compile_fail,E0277
/// # use halfmoon::{Ctx, JsonFunction, Result};
/// const REFUND: JsonFunction<u32> = JsonFunction::new("refund");
/// fn pay(ctx: &mut Ctx) -> Result<()> { REFUND.undo(ctx, "tea") }
/// ```
/// or code that does not fit its handle.
/// ```compile_fail,E0631
/// # use halfmoon::{Ctx, JsonFunction, Result};
/// # const PRICE: JsonFunction<String, u32> = JsonFunction::new("price");
/// fn price(_: &mut Ctx, item: u32) -> Result<u32> { Ok(item) }
/// let function = PRICE.declare(price);
/// ```
pub struct JsonFunction<In, Out = ()> {
    name: &'static str,
    types: PhantomData<fn(In) -> Out>,
}

/// A call that [`JsonFunction::begin`] has begun. It is a [`Pending`] whose result has a type.
#[must_use = "join it to get its result"]
#[derive(Debug)]
pub struct JsonCall<Out> {
    pending: Pending,
    result: PhantomData<fn() -> Out>,
}

impl<In: 'static, Out: 'static> JsonFunction<In, Out> {
    /// The function with this name. It may belong to another program.
    #[must_use]
    pub const fn new(name: &'static str) -> Self {
        Self { name, types: PhantomData }
    }

    /// The name of the function.
    #[must_use]
    pub const fn name(self) -> &'static str {
        self.name
    }

    /// Gives the function its code, for [`App::function_with`](crate::App::function_with).
    pub fn declare(
        self,
        code: impl Fn(&mut Ctx, In) -> Result<Out> + Send + Sync + 'static,
    ) -> Function
    where
        In: DeserializeOwned,
        Out: Serialize,
    {
        Function {
            takes_planned_time: takes_planned_time::<In>,
            ..Function::new(self.name, crate::json(code))
        }
    }

    /// Gives the function async code, as [`Function::new_async`] does.
    #[cfg(feature = "async")]
    pub fn declare_async(
        self,
        code: impl AsyncFn(&mut AsyncCtx, In) -> Result<Out> + Send + Sync + 'static,
    ) -> Function
    where
        In: DeserializeOwned,
        Out: Serialize,
    {
        let function = Function::new_async(self.name, crate::json_async(code));
        Function { takes_planned_time: takes_planned_time::<In>, ..function }
    }

    /// Calls the function and waits for its result, as [`Ctx::call`] does.
    pub fn call<C: AnyCtx>(self, ctx: &mut C, input: impl Like<In>) -> C::Answer<'_, Out>
    where
        Out: DeserializeOwned,
    {
        let input = ctx.scope().ops.encode_input(&input);
        C::answer(async move {
            let result = ctx.scope().ops.call(self.name, &input?).await?;
            ctx.scope().ops.parse_result(&result)
        })
    }

    /// Begins a call, and does not wait for its end. So several calls can run at once.
    pub fn begin<C: FunctionCtx>(
        self,
        ctx: &mut C,
        input: impl Like<In>,
    ) -> C::Answer<'_, JsonCall<Out>> {
        let input = ctx.scope().ops.encode_input(&input);
        C::answer(async move {
            let pending = ctx.scope().ops.begin_call(self.name, &input?).await?;
            Ok(JsonCall { pending, result: PhantomData })
        })
    }

    /// Starts the function exactly once, as [`Ctx::spawn`] does. Returns the id of the call.
    pub fn spawn<C: FunctionCtx>(self, ctx: &mut C, input: impl Like<In>) -> C::Answer<'_, u128> {
        let input = ctx.scope().ops.encode_input(&input);
        C::answer(async move { ctx.scope().ops.spawn(CallKind::Spawn, self.name, &input?).await })
    }

    /// Starts the function exactly once, but not before `time`.
    pub fn spawn_at<C: FunctionCtx>(
        self,
        ctx: &mut C,
        time: SystemTime,
        input: impl Like<In>,
    ) -> C::Answer<'_, u128> {
        let input = ctx.scope().ops.encode_input(&input);
        C::answer(async move { ctx.scope().ops.spawn_at(time, self.name, &input?).await })
    }

    /// Notes a call of the function that is made if the caller fails, as [`Ctx::undo`] does.
    pub fn undo(self, ctx: &mut impl FunctionCtx, input: impl Like<In>) -> Result<()> {
        let ops = ctx.scope().ops;
        ops.encode_input(&input).map(|input| ops.undo(self.name, &input))
    }

    /// What this function returns to begin anew with `input`, see [`Error::next_round`].
    pub fn next_round(self, input: impl Like<In>) -> Result<Out> {
        Err(Error::next_round(self.encode_input(input)?))
    }

    /// Calls the function from outside of the cluster, once for each `key`, as [`api::Client::call`] does.
    #[cfg(feature = "client")]
    pub async fn invoke(
        self,
        client: &api::Client,
        key: &str,
        input: impl Like<In>,
    ) -> Result<Out, api::Error>
    where
        Out: DeserializeOwned,
    {
        let unsent = |why: Error| api::Error::NotSent(api::NotSent::Malformed(why.to_string()));
        let input = encode(&input).map_err(unsent)?;
        let result = client.call(self.name, key, input).await?;
        self.decode_result(&result).map_err(|why| api::Error::Unknown {
            why: format!("the call has succeeded, but {why}"),
            id: None,
        })
    }

    /// The body of a client's request to the function.
    pub fn encode_input(self, input: impl Like<In>) -> Result<Vec<u8>> {
        encode(&input)
    }

    /// The result in the answer to such a request.
    pub fn decode_result(self, result: &[u8]) -> Result<Out>
    where
        Out: DeserializeOwned,
    {
        Ok(serde_json::from_slice(result)?)
    }
}

impl<Out: DeserializeOwned + 'static> JsonCall<Out> {
    /// Waits for the result. From then on, the caller sees what the callee wrote.
    pub fn join<C: FunctionCtx>(self, ctx: &mut C) -> C::Answer<'_, Out> {
        C::answer(async move {
            let result = ctx.scope().ops.join(self.pending).await?;
            ctx.scope().ops.parse_result(&result)
        })
    }

    /// Waits for the results of several calls, as [`Ctx::join_all`] does.
    pub fn join_all<C: FunctionCtx>(
        ctx: &mut C,
        calls: impl IntoIterator<Item = Self>,
    ) -> C::Answer<'_, Vec<Result<Out>>> {
        let pending: Vec<_> = calls.into_iter().map(|call| call.pending).collect();
        C::answer(async move {
            let results = ctx.scope().ops.join_all(pending).await?;
            Ok(results.into_iter().map(|result| ctx.scope().ops.parse_result(&result?)).collect())
        })
    }

    /// The condition that the call has ended, see [`Until::ended`].
    #[must_use]
    pub fn ended(&self) -> Until<'_> {
        Until::ended(&self.pending)
    }
}

impl<In, Out> Clone for JsonFunction<In, Out> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<In, Out> Copy for JsonFunction<In, Out> {}

impl<In, Out> fmt::Debug for JsonFunction<In, Out> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("JsonFunction").field(&self.name).finish()
    }
}
