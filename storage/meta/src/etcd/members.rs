//! Finds the members of etcd that do not work. Requests avoid them, so nothing else would show that the next
//! failure stops etcd.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::channel;
use std::time::Duration;

use super::api::{Range, RangeReply};
use super::client::Client;

/// How long a member may take to answer. Half of that is for the connection.
const ANSWER_WITHIN: Duration = Duration::from_secs(4);

/// What is known of one member.
#[derive(Default)]
pub(super) struct Member {
    is_asked: AtomicBool,
    /// Whether it has left the last question without an answer.
    is_down: AtomicBool,
}

/// Sends a read to each member that has no question yet, on a thread of its own. Waits for the answers for at
/// most `within`, and lists the endpoints whose last read has failed.
pub(super) fn find_down(
    client: &Arc<Client>,
    members: &[(String, Arc<Member>)],
    range: &Range,
    within: Duration,
) -> Vec<String> {
    let (done, answers) = channel::<()>();
    for (endpoint, member) in members {
        if member.is_asked.swap(true, Ordering::AcqRel) {
            continue;
        }
        let (client, endpoint, range) = (Arc::clone(client), endpoint.clone(), range.clone());
        let (own, done) = (Arc::clone(member), done.clone());
        let ask = move || {
            let reply = client.post::<_, RangeReply>(&endpoint, super::READ, &range, ANSWER_WITHIN);
            own.is_down.store(reply.is_err(), Ordering::Release);
            own.is_asked.store(false, Ordering::Release);
            drop(done);
        };
        if crate::helpers::begin(Box::new(ask)).is_err() {
            member.is_asked.store(false, Ordering::Release);
        }
    }

    // Nothing is sent, so this ends when all threads have.
    drop(done);
    answers.recv_timeout(within).ok();
    let down = members.iter().filter(|(_, member)| member.is_down.load(Ordering::Acquire));
    down.map(|(endpoint, _)| endpoint.clone()).collect()
}
