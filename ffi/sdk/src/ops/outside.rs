//! What a function takes from outside: the time, random numbers, and results of side effects. Each is the
//! same in every attempt.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use halfmoon_channel::limits::{KEY_MAX_BYTES, VALUE_MAX_BYTES};
use halfmoon_channel::wait::digest;
use halfmoon_channel::{Answer, Cause, Operation, TooLong};

use super::{Ops, unexpected};
#[cfg(feature = "async")]
use crate::AsyncCtx;
use crate::link::ready;
use crate::{Ctx, Error, Result, Value};

/// What is recorded in place of a result that is too long, so that its effect is not made again.
const TOO_LONG: &[u8] = b"\xffhalfmoon: the result of this side effect was too long";

/// What a test runs in place of the side effect with this name. `None`: the side effect itself runs.
pub(crate) type StandIn = Arc<dyn Fn(&[u8]) -> Option<Result<Vec<u8>>> + Send + Sync>;

/// A random UUID (version 4), the same in every attempt.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Uuid(pub u128);

impl Uuid {
    pub(super) fn of_draw(bytes: [u8; 32]) -> Self {
        let bits = u128::from_le_bytes(*bytes.first_chunk().expect("32 bytes have 16"));
        // The standard for UUIDs fixes four bits for the version, and two for the variant.
        let version = 0x4 << 76;
        let variant = 0x2 << 62;
        let fixed_bits = (0xf << 76) | (0x3 << 62);
        Self((bits & !fixed_bits) | version | variant)
    }
}

/// In JSON, a UUID is its text.
#[cfg(feature = "json")]
impl serde::Serialize for Uuid {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

#[cfg(feature = "json")]
impl<'de> serde::Deserialize<'de> for Uuid {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let uuid = u128::from_str_radix(&text.replace('-', ""), 16).map(Self).ok();
        uuid.filter(|uuid| uuid.to_string().eq_ignore_ascii_case(&text))
            .ok_or_else(|| serde::de::Error::custom(format!("{text:?} is no UUID")))
    }
}

impl fmt::Display for Uuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hex = format!("{:032x}", self.0);
        let [a, b, c, d, e] = [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]];
        write!(f, "{a}-{b}-{c}-{d}-{e}")
    }
}

impl Ops {
    pub(super) async fn now_ns(&mut self) -> Result<u64> {
        let request = self.link.send(&Operation::Now).await?;
        self.take_time(request).await
    }

    pub(super) async fn take_time(&mut self, request: u64) -> Result<u64> {
        match self.link.answer(request).await? {
            Answer::Time(ns) => Ok(ns),
            other => Err(unexpected("the time", &other)),
        }
    }

    async fn random_bytes(&mut self) -> Result<[u8; 32]> {
        let request = self.link.send(&Operation::Random).await?;
        self.take_draw(request).await
    }

    pub(super) async fn take_draw(&mut self, request: u64) -> Result<[u8; 32]> {
        match self.link.answer(request).await? {
            Answer::Draw(bytes) => Ok(bytes),
            other => Err(unexpected("a draw", &other)),
        }
    }

    async fn random(&mut self) -> Result<u64> {
        let bytes = self.random_bytes().await?;
        Ok(u64::from_le_bytes(*bytes.first_chunk().expect("32 bytes have 8")))
    }

    async fn uuid(&mut self) -> Result<Uuid> {
        self.random_bytes().await.map(Uuid::of_draw)
    }

    /// Begins a side effect. Returns its result if that is recorded already. Otherwise, the caller has to
    /// make the effect, and to pass its result to [`Self::end_side_effect`].
    pub(crate) async fn begin_side_effect(&mut self) -> Result<Option<Value>> {
        let stand_in = self.stand_in.clone().map(|effect| (effect, self.effect_name.clone()));
        let request = self.ask_for_side_effect().await?;
        if let Some(recorded) = self.take_side_effect(request).await? {
            return Ok(Some(recorded));
        }
        match stand_in.and_then(|(effect, name)| effect(&name.unwrap_or_default())) {
            Some(result) => Box::pin(self.end_side_effect(result)).await.map(Some),
            None => Ok(None),
        }
    }

    /// Returns the id of the request.
    pub(super) async fn ask_for_side_effect(&mut self) -> Result<u64> {
        self.has_begun_effect = true;
        let (name, digest) = (self.effect_name.take(), self.effect_digest.take());
        if let Some(len) = name.as_ref().map(Vec::len).filter(|len| *len > KEY_MAX_BYTES) {
            // This does not depend on the engine, so all attempts get the error.
            let too_long = TooLong { what: "the side effect's name", len, limit: KEY_MAX_BYTES };
            return Err(self.link.refusals.note(too_long));
        }
        self.send_limits().await?;
        if let Some(digest) = digest {
            let id = self.link.send(&Operation::AboutNext { digest }).await?;
            self.link.forget(id);
        }
        self.is_in_effect = true;
        let begin = match name.as_deref() {
            Some(name) => Operation::NamedEffectBegin { name },
            None => Operation::SideEffectBegin,
        };
        self.link.send(&begin).await
    }

    pub(super) async fn take_side_effect(&mut self, request: u64) -> Result<Option<Value>> {
        match self.answer_to_effect(request).await? {
            Answer::Value(recorded) => self.unless_lost(Value::new(recorded)).map(Some),
            Answer::Go => Ok(None),
            other => Err(unexpected("a side effect", &other)),
        }
    }

    /// Records the result of a side effect. An error is not recorded, but ends the attempt.
    pub(crate) async fn end_side_effect(&mut self, result: Result<Vec<u8>>) -> Result<Value> {
        let result = result.map_err(|error| self.link.end_with(error))?;
        let result = if result.len() > VALUE_MAX_BYTES { TOO_LONG } else { &result };
        let payload = self.link.payload(result).await?;
        let done = |result| Operation::SideEffectDone { result };
        let id = self.link.send_payload(payload, done).await?;

        match self.answer_to_effect(id).await? {
            Answer::Done => self.unless_lost(Value::copy_of(result)),
            // Another attempt has recorded its result first.
            Answer::Value(recorded) => self.unless_lost(Value::new(recorded)),
            other => Err(unexpected("a side effect's result", &other)),
        }
    }

    /// Waits for an answer about a side effect, which may be given up.
    async fn answer_to_effect(&mut self, request: u64) -> Result<Answer> {
        let answer = self.link.answer(request).await;
        self.is_in_effect = matches!(answer, Ok(Answer::Go));
        match answer {
            Err(Error::Refused { code, text }) => Err(self.met.refusal(code, text)),
            answer => answer,
        }
    }

    fn unless_lost(&mut self, recorded: Value) -> Result<Value> {
        if *recorded != *TOO_LONG {
            return Ok(recorded);
        }
        Err(self.end_after_effect(&format!("it had more than {VALUE_MAX_BYTES} bytes")))
    }

    /// Ends the attempt because the result of a side effect is of no use. The function must not go on as if
    /// the effect had failed.
    pub(crate) fn end_after_effect(&mut self, why: &str) -> Error {
        let text = format!(
            "a side effect has happened, and is not made again, but its result cannot be read: {why}"
        );
        self.link.end_for(Cause::UnreadResult, Error::retry(text))
    }
}

/// The time, random numbers and side effects.
impl Ctx {
    /// The time at which the call began, or that of its last step, in ns since 1970. It is the same in every
    /// attempt, never goes back, and stands still between steps.
    pub fn now_ns(&mut self) -> Result<u64> {
        ready(self.ops.now_ns())
    }

    /// [`Ctx::now_ns`] as a point in time.
    pub fn now(&mut self) -> Result<SystemTime> {
        Ok(SystemTime::UNIX_EPOCH + Duration::from_nanos(self.now_ns()?))
    }

    /// Random bytes, the same in every attempt.
    pub fn random_bytes(&mut self) -> Result<[u8; 32]> {
        ready(self.ops.random_bytes())
    }

    /// A random number, the same in every attempt.
    pub fn random(&mut self) -> Result<u64> {
        ready(self.ops.random())
    }

    /// A random UUID, the same in every attempt. No other call gets it, not even one with the same
    /// idempotency key, and no client can compute it.
    pub fn uuid(&mut self) -> Result<Uuid> {
        ready(self.ops.uuid())
    }

    /// Gives the next side effect a name of at most 1024 bytes, which is recorded with its result.
    ///
    /// Recorded results are handed out by their order alone. If an attempt makes its side effects in another
    /// order, those without a name get each other's results, without an error. If a name differs from the
    /// recorded one, the call is parked, and the error has both names. So choose a name that says what the
    /// effect is about:
    ///
    /// ```no_run
    /// # fn send_mail(_: &str) -> Vec<u8> { Vec::new() }
    /// # fn invite(ctx: &mut halfmoon::Ctx, addresses: &[String]) -> halfmoon::Result<()> {
    /// for address in addresses {
    ///     ctx.name_next_effect(address).side_effect(|| send_mail(address))?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn name_next_effect(&mut self, name: impl AsRef<[u8]>) -> &mut Self {
        self.ops.effect_name = Some(name.as_ref().to_vec());
        self
    }

    /// Says what the next side effect or SQL step is about, such as its payee and its amount. Only a hash is
    /// recorded, in the step that has the result.
    ///
    /// A replay gets that result only if it says the same, also in another version. Otherwise, the call is
    /// parked. Unlike with a [name](Ctx::name_next_effect), `resume --accept-inputs` can then let it pass.
    pub fn about_next_effect(&mut self, subject: impl AsRef<[u8]>) -> &mut Self {
        self.ops.effect_digest = Some(digest(Some(subject.as_ref())) as u64);
        self
    }

    /// Does something to the world outside, or takes something from it, and records the result.
    ///
    /// Once the result is recorded, no attempt runs `effect` again, and this call returns the recorded
    /// result. Until then, `effect` may run more than once. So the *effect* happens at least once, and there
    /// is one *result*. If an effect can fail for good, return the failure as its result. If it should be
    /// tried again later, use [`Ctx::try_side_effect`].
    ///
    /// If the result has more than 16 MiB, only the fact that the effect has happened is recorded. Each
    /// attempt then ends here, until the call is parked.
    pub fn side_effect(&mut self, effect: impl FnOnce() -> Vec<u8>) -> Result<Value> {
        self.try_side_effect(|| Ok(effect()))
    }

    /// Like [`Ctx::side_effect`], for an effect that may have to be tried again later.
    ///
    /// If `effect` returns `Err`, nothing is recorded. This attempt ends, and the function is attempted again
    /// later, as after [`Error::retry`]. Every further operation of this attempt returns
    /// the same error, so pass it on with `?`. A final outcome, such as a declined card, is a result: return
    /// it as `Ok`. [`Ctx::limit_next`] limits the tries.
    ///
    /// ```no_run
    /// # use halfmoon::{Ctx, Error, Result};
    /// # fn charge(ctx: &mut Ctx, _: &[u8]) -> Result<Vec<u8>> {
    /// let receipt = ctx.try_side_effect(|| {
    ///     let provider = std::net::TcpStream::connect("payments:443").map_err(Error::retry)?;
    ///     // …
    ///     # drop(provider);
    ///     Ok(b"receipt".to_vec())
    /// })?;
    /// # Ok(receipt.to_vec())
    /// # }
    /// ```
    pub fn try_side_effect(&mut self, effect: impl FnOnce() -> Result<Vec<u8>>) -> Result<Value> {
        match ready(self.ops.begin_side_effect())? {
            Some(recorded) => Ok(recorded),
            None => ready(self.ops.end_side_effect(effect())),
        }
    }
}

/// The time, random numbers and side effects.
#[cfg(feature = "async")]
impl AsyncCtx {
    /// The time at which the call began, or that of its last step, in ns since 1970.
    pub async fn now_ns(&mut self) -> Result<u64> {
        self.ops.now_ns().await
    }

    /// [`AsyncCtx::now_ns`] as a point in time.
    pub async fn now(&mut self) -> Result<SystemTime> {
        Ok(SystemTime::UNIX_EPOCH + Duration::from_nanos(self.now_ns().await?))
    }

    /// Random bytes, the same in every attempt.
    pub async fn random_bytes(&mut self) -> Result<[u8; 32]> {
        self.ops.random_bytes().await
    }

    /// A random number, the same in every attempt.
    pub async fn random(&mut self) -> Result<u64> {
        self.ops.random().await
    }

    /// A random UUID, the same in every attempt.
    pub async fn uuid(&mut self) -> Result<Uuid> {
        self.ops.uuid().await
    }

    /// Gives the next side effect a name, like [`Ctx::name_next_effect`].
    pub fn name_next_effect(&mut self, name: impl AsRef<[u8]>) -> &mut Self {
        self.ops.effect_name = Some(name.as_ref().to_vec());
        self
    }

    /// Says what the next side effect or SQL step is about, like [`Ctx::about_next_effect`].
    pub fn about_next_effect(&mut self, subject: impl AsRef<[u8]>) -> &mut Self {
        self.ops.effect_digest = Some(digest(Some(subject.as_ref())) as u64);
        self
    }

    /// Does something to the world outside, or takes something from it, and records the result. `effect` does
    /// not run if its result is recorded already.
    pub async fn side_effect(&mut self, effect: impl Future<Output = Vec<u8>>) -> Result<Value> {
        self.try_side_effect(async { Ok(effect.await) }).await
    }

    /// Like [`AsyncCtx::side_effect`], for an effect that may have to be tried again later. If `effect`
    /// returns `Err`, this attempt ends, and the function is attempted again later.
    pub async fn try_side_effect(
        &mut self,
        effect: impl Future<Output = Result<Vec<u8>>>,
    ) -> Result<Value> {
        match self.ops.begin_side_effect().await? {
            Some(recorded) => Ok(recorded),
            None => {
                let result = effect.await;
                self.ops.end_side_effect(result).await
            }
        }
    }
}
