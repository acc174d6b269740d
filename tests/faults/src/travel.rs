//! A client of the travel application, which is in the program under test.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use bytes::Bytes;
use halfmoon_api::functions::DeployQuery;
use halfmoon_api::tables::Protocol;
use halfmoon_api::{Error, Outcome, Request};
use halfmoon_bench::apps::audit::{ClientAnswer, Snapshot};
use halfmoon_bench::apps::travel::{FLIGHTS, HOTELS, Travel};
use halfmoon_bench::apps::{self, Application as _, Choice, State};
use halfmoon_bench::random::random_from;

use crate::gateways::{ANSWER_WITHIN, END_WITHIN, Gateways, RETRY_PAUSE};

/// How long a client that expects no faults waits for a gateway.
const CALM_WITHIN: Duration = Duration::from_secs(30);

/// What a client makes of a request that gets an error of the server, or no answer.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Trouble {
    /// Faults cause it, so the request may be sent again.
    Expected,
    /// It is an error.
    Wrong,
}

#[derive(Clone, Copy)]
pub(crate) struct Client<'a> {
    pub(crate) gateways: &'a Gateways,
    pub(crate) trouble: Trouble,
}

/// The request for a reservation. The same number always means the same reservation.
pub(crate) struct Reserve {
    pub(crate) number: usize,
    /// The number of spaces that pad the input.
    pub(crate) padding: usize,
}

/// The id of a reservation. It is also the idempotency key of its request.
pub(crate) fn id(number: usize) -> String {
    format!("reservation-{number}")
}

impl Reserve {
    fn input(&self) -> String {
        let choice = Choice::Any(random_from(self.number as u64));
        Travel.change_request(&id(self.number), choice).to_string() + &" ".repeat(self.padding)
    }
}

impl Client<'_> {
    /// Deploys the application, and fills its tables.
    pub(crate) fn deploy(self, program: &Path) -> anyhow::Result<()> {
        let (namespace, protocol) = (Some(Travel.name().to_owned()), Some(Protocol::HalfmoonRead));
        let query = DeployQuery { namespace, protocol, ..DeployQuery::default() };
        self.gateways
            .ask(&Request::deploy(std::fs::read(program)?, &query))
            .context("not deployed")?;

        for (part, input) in apps::populate_inputs(true).enumerate() {
            let key = format!("populate-{part}");
            self.invoke(Travel.functions().populate, Some(&key), &input.to_string())?;
        }
        Ok(())
    }

    /// Asks one gateway for a reservation, once. `None`: there is no answer, or none that is final.
    pub(crate) fn try_reserve(self, request: &Reserve) -> anyhow::Result<Option<ClientAnswer>> {
        let result =
            self.ask(Travel.functions().entry, Some(&id(request.number)), &request.input())?;
        Ok(result.map(|result| ClientAnswer::parse(&result)))
    }

    /// Makes a reservation, or asks again for one that was made.
    pub(crate) fn reserve(self, request: &Reserve) -> anyhow::Result<ClientAnswer> {
        let result =
            self.invoke(Travel.functions().entry, Some(&id(request.number)), &request.input())?;
        Ok(ClientAnswer::parse(&result))
    }

    /// Reads what the state has of these reservations, and how many places are left.
    pub(crate) fn inspect(self, ids: &[String]) -> anyhow::Result<Snapshot> {
        let mut state = State::default();
        for input in apps::inspect_inputs(ids, true) {
            let part = self.invoke(Travel.functions().inspect, None, &input.to_string())?;
            state.add(serde_json::from_slice(&part)?);
        }

        // The audit checks only the objects that it gets, so it would not notice a missing one.
        let snapshot = Snapshot::of(&state)?;
        let (hotels, flights) = (snapshot.rooms_left.len(), snapshot.seats_left.len());
        anyhow::ensure!(
            (hotels, flights) == (HOTELS as usize, FLIGHTS as usize),
            "the state has only {hotels} hotels and {flights} flights"
        );
        Ok(snapshot)
    }

    /// Asks one gateway after the other, until the function has a final answer. No fault may be under way.
    fn invoke(self, function: &str, key: Option<&str>, input: &str) -> anyhow::Result<Bytes> {
        let began = Instant::now();
        while began.elapsed() < END_WITHIN {
            match self.ask(function, key, input)? {
                Some(result) => return Ok(result),
                None => std::thread::sleep(RETRY_PAUSE),
            }
        }
        anyhow::bail!("{function} did not end within {} s", END_WITHIN.as_secs())
    }

    /// Asks one gateway for the result of a function, once. `None`: there is no answer, or none that is
    /// final. A call without a key is a read, and sees all calls that have ended.
    fn ask(self, function: &str, key: Option<&str>, input: &str) -> anyhow::Result<Option<Bytes>> {
        let is_expected = self.trouble == Trouble::Expected;
        let within = if is_expected { ANSWER_WITHIN } else { CALM_WITHIN };
        let call = Request::invoke(&format!("{}.{function}", Travel.name()), input.to_owned());
        let call = match key {
            Some(key) => call.key(key),
            None => call.linearizable(),
        };

        match self.gateways.call(call, within) {
            Ok(Outcome::Returned(returned)) => Ok(Some(returned.result)),
            Ok(Outcome::Running(_)) => Ok(None),
            Err(Error::NotSent(_) | Error::Unknown { .. }) if is_expected => Ok(None),
            // A call that was parked, or given up after too many attempts, is answered with 5xx. Faults can
            // cause both.
            Err(Error::Answered(reply))
                if is_expected && matches!(reply.status, 408 | 429 | 500..) =>
            {
                Ok(None)
            }
            Err(error) => Err(error).with_context(|| function.to_owned()),
        }
    }
}
