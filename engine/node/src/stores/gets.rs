//! Gets that wait for a connection share a request (X5). The first one *leads*: it waits for the connection,
//! and then asks for all that have joined it. So a get never waits for company.

use std::sync::Mutex;

use halfmoon_registry::Owner;
use halfmoon_roots::stores::contract::{Answer, Request, StoreError};
use tokio::sync::{mpsc, oneshot};

use super::lock;

/// The most keys of a request.
const KEYS_MAX: usize = 128;
/// A longer value is left out of a shared answer, and its get asks again alone. So that answer has at most
/// 8 MiB.
pub(super) const SHARED_VALUE_MAX_BYTES: i32 = 64 << 10;

/// The answer for each key of a request. `None`: its value is left out.
pub(super) type Answers = Vec<Option<Answer>>;

/// What the gets of one request have in common: table, owner, and the export that they expect.
type Common = (String, Owner, u64);

/// The parties that wait for the same connections. The requests under way bound their number.
#[derive(Default)]
pub(super) struct Gets(Mutex<Vec<(Common, mpsc::Sender<Follower>)>>);

/// The gets that one get leads. If it is dropped, one of them leads the others.
#[derive(Default)]
pub(super) struct Party {
    joining: Option<mpsc::Receiver<Follower>>,
    followers: Vec<Follower>,
}

struct Follower {
    key: Vec<u8>,
    reply: oneshot::Sender<Result<Option<Answer>, StoreError>>,
}

pub(super) enum Joined {
    /// Another get has asked for this one.
    Answered(Answer),
    Leading(Party),
}

impl Gets {
    pub(super) async fn join(&self, request: &Request, key: &[u8]) -> Result<Joined, StoreError> {
        request.ticket.punch()?;
        let common = (request.table.clone(), request.owner, request.exports_min);
        // This repeats only if a leader gives up. If all its followers then asked alone, a database that is
        // slow would get a hundred times the requests.
        loop {
            let (reply, answer) = oneshot::channel();
            if let Some(party) = self.follow(&common, Follower { key: key.to_vec(), reply }) {
                return Ok(Joined::Leading(party));
            }
            if let Ok(answer) = answer.await {
                return Ok(answer?.map_or(Joined::Leading(Party::default()), Joined::Answered));
            }
        }
    }

    /// Adds a get to a party. If none has room, this returns a new one for it to lead.
    fn follow(&self, common: &Common, follower: Follower) -> Option<Party> {
        let mut parties = lock(&self.0);
        parties.retain(|(_, party)| !party.is_closed() && party.capacity() > 0);
        if let Some((_, party)) = parties.iter().find(|(of_party, _)| of_party == common) {
            party.try_send(follower).ok();
            return None;
        }

        let (party, joining) = mpsc::channel(KEYS_MAX - 1);
        parties.push((common.clone(), party));
        Some(Party { joining: Some(joining), followers: Vec::new() })
    }
}

impl Party {
    /// Lets nobody join any more. Returns the keys to ask for, that of the leader first.
    pub(super) fn close(&mut self, own: &[u8]) -> Vec<Vec<u8>> {
        if let Some(mut joining) = self.joining.take() {
            self.followers.extend(std::iter::from_fn(|| joining.try_recv().ok()));
        }
        let of_followers = self.followers.iter().map(|follower| follower.key.clone());
        [own.to_vec()].into_iter().chain(of_followers).collect()
    }

    /// Hands out the answers, and returns that of the leader, who is alone from then on.
    pub(super) fn answer(
        &mut self,
        answers: Result<Answers, StoreError>,
    ) -> Result<Option<Answer>, StoreError> {
        let mut answers = answers.map(Vec::into_iter);
        let mut next = || answers.as_mut().map(|all| all.next().flatten()).map_err(|it| it.clone());
        let own = next();
        for Follower { reply, .. } in self.followers.drain(..) {
            reply.send(next()).ok();
        }
        own
    }

    /// Tells all followers why there is no connection.
    pub(super) fn fail(&mut self, error: &StoreError) {
        self.close(&[]);
        self.answer(Err(error.clone())).ok();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use halfmoon_roots::stores::contract::Action;

    use super::*;

    #[test]
    fn gets_that_wait_share_a_request_also_after_their_leader_has_given_up() {
        let gets = Gets::default();
        let request = Request::new("a/t", Owner { cluster: 1, era: 1 }, Action::Look);
        let (mut parties, mut followers) = (Vec::new(), Vec::new());
        for _ in 0..KEYS_MAX + 2 {
            let mut joining = Box::pin(gets.join(&request, b"k"));
            match joining.as_mut().now_or_never() {
                Some(Ok(Joined::Leading(party))) => parties.push(party),
                _ => followers.push(joining),
            }
        }

        let later = Request { exports_min: 1, ..request.clone() };
        assert!(gets.join(&later, b"k").now_or_never().is_some(), "it expects another export");
        let lens: Vec<_> = parties.into_iter().map(|mut party| party.close(b"k").len()).collect();
        assert_eq!(lens, [KEYS_MAX, 2]);

        let mut again: Vec<_> = followers.iter_mut().filter_map(|it| it.now_or_never()).collect();
        let [Ok(Joined::Leading(party))] = &mut again[..] else {
            panic!("there is not one leader")
        };
        assert_eq!(party.close(b"k").len(), KEYS_MAX);
    }
}
