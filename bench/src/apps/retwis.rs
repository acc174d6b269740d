//! Retwis, a small clone of Twitter: short messages that users write and their followers read.
//!
//! ```text
//! retwis ─┬─ retwis_login
//!         ├─ retwis_profile      a user, with the newest messages
//!         ├─ retwis_timeline     the newest messages for a user
//!         └─ retwis_post ─┬─ retwis_deliver   only without transactions: called once for each reader
//!                         └┄ order            asynchronous: runs once for each message
//! ```
//!
//! Users are in circles of four. The four follow each other, so each message goes to all of them.

use std::collections::BTreeMap;

use halfmoon::{App, Ctx, Function, Result, json as handler};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{
    Application, Choice, Feed, Functions, GROUPS, Inspect, Objects, Populate, State, declare,
    spawn_order, with_typed_rows,
};
use crate::apps::audit::{Change, ClientAnswers, Findings, check_changes, check_rows};
use crate::apps::travel::PAUSE_IN_CHANGE;
use crate::random::{pick, random_from};

/// The number of users in a circle.
const CIRCLE: u32 = 4;
/// The number of users. Each group has one circle.
const USERS: u32 = CIRCLE * GROUPS;

/// The table with the password of each user.
const PASSWORDS: &str = "retwis_users";
/// The table with the feed of each user: the messages that the user gets.
const FEEDS: &str = "retwis_feeds";
/// The table of messages, by id.
const POSTS: &str = "retwis_posts";

/// The application.
#[derive(Clone, Copy, Debug)]
pub struct Retwis;

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
enum Request {
    Login { user: u32, password: String },
    Profile { user: u32 },
    Timeline { user: u32 },
    Post(Post),
}

#[derive(Debug, Serialize, Deserialize)]
struct Post {
    id: String,
    user: u32,
    text: String,
    /// Whether the message is sent in one transaction.
    atomic: bool,
}

/// A message that was sent.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Row {
    user: u32,
    text: String,
    /// The number of the message in the feed of each user of the circle.
    numbers: Vec<u32>,
}

/// Adds the tables and functions to an application.
pub(crate) fn add_to(app: App) -> App {
    app.table(declare(PASSWORDS))
        .table(declare(FEEDS).transactional())
        .table(declare(POSTS).transactional())
        .function("retwis", handler(retwis))
        .function_with(Function::new("retwis_login", handler(login)).read_only())
        .function_with(Function::new("retwis_profile", handler(profile)).read_only())
        .function_with(Function::new("retwis_timeline", handler(timeline)).read_only())
        .function("retwis_post", handler(post))
        .function("retwis_deliver", handler(deliver))
        .function("retwis_populate", handler(populate))
        .function_with(Function::new("retwis_inspect", handler(inspect)).read_only())
}

fn retwis(ctx: &mut Ctx, request: Request) -> Result<Value> {
    match request {
        Request::Login { user, password } => ctx.call_json("retwis_login", &(user, password)),
        Request::Profile { user } => ctx.call_json("retwis_profile", &user),
        Request::Timeline { user } => ctx.call_json("retwis_timeline", &user),
        Request::Post(post) => ctx.call_json("retwis_post", &post),
    }
}

fn login(ctx: &mut Ctx, (user, password): (u32, String)) -> Result<bool> {
    let stored: Option<String> = ctx.read_json(PASSWORDS, user.to_string())?;
    Ok(stored == Some(password))
}

fn profile(ctx: &mut Ctx, user: u32) -> Result<Value> {
    let messages = timeline(ctx, user)?;
    let own: Vec<Row> = messages.into_iter().filter(|message| message.user == user).collect();
    Ok(json!({ "user": user, "follows": circle(user), "newest": own }))
}

fn timeline(ctx: &mut Ctx, user: u32) -> Result<Vec<Row>> {
    let feed: Feed = ctx.read_json(FEEDS, user.to_string())?.unwrap_or_default();
    let mut messages = Vec::with_capacity(feed.newest.len());
    for id in feed.newest {
        messages.extend(ctx.read_json(POSTS, id)?);
    }
    Ok(messages)
}

/// The users who get this user's messages: the whole circle, including the user.
fn circle(user: u32) -> std::ops::Range<u32> {
    let first = user / CIRCLE * CIRCLE;
    first..first + CIRCLE
}

/// Sends a message, and answers with its row.
fn post(ctx: &mut Ctx, input: Post) -> Result<Value> {
    let row = if input.atomic { in_transaction(ctx, &input)? } else { one_by_one(ctx, &input)? };
    spawn_order(ctx, &input.id)?;
    Ok(json!({ "row": row }))
}

fn in_transaction(ctx: &mut Ctx, input: &Post) -> Result<Row> {
    let Post { id, user, text, .. } = input;
    ctx.transaction(|txn| {
        let mut numbers = Vec::new();
        for reader in circle(*user) {
            let reader = reader.to_string();
            let mut feed: Feed = txn.read_json(FEEDS, &reader)?.unwrap_or_default();
            numbers.push(feed.add(id));
            txn.write_json(FEEDS, reader, &feed)?;
        }
        let row = Row { user: *user, text: text.clone(), numbers };
        txn.write_json(POSTS, id, &row)?;
        Ok(row)
    })
}

/// Delivers the message to one reader after the other, as programs without transactions do.
fn one_by_one(ctx: &mut Ctx, input: &Post) -> Result<Row> {
    let Post { id, user, text, .. } = input;
    let mut numbers = Vec::new();
    for reader in circle(*user) {
        numbers.push(ctx.call_json("retwis_deliver", &(reader, id))?);
        // The pause makes it likely that a kill hits between two deliveries.
        std::thread::sleep(PAUSE_IN_CHANGE);
    }

    let row = Row { user: *user, text: text.clone(), numbers };
    ctx.write_json(POSTS, id, &row)?;
    Ok(row)
}

/// Adds a message to the feed of a reader. Returns the message's number in that feed.
fn deliver(ctx: &mut Ctx, (reader, id): (u32, String)) -> Result<u32> {
    let reader = reader.to_string();
    let mut feed: Feed = ctx.read_json(FEEDS, &reader)?.unwrap_or_default();
    let number = feed.add(&id);
    ctx.write_json(FEEDS, reader, &feed)?;
    Ok(number)
}

fn password(user: u32) -> String {
    format!("pass-{}", random_from(u64::from(user)) % 100_000)
}

fn populate(ctx: &mut Ctx, input: Populate) -> Result<()> {
    for user in input.objects(USERS) {
        ctx.write_json(PASSWORDS, user.to_string(), &password(user))?;
        ctx.write_json(FEEDS, user.to_string(), &Feed::default())?;
    }
    Ok(())
}

fn inspect(ctx: &mut Ctx, input: Inspect) -> Result<State> {
    let feeds = Objects { kind: "feeds", table: FEEDS, count: USERS };
    input.read(ctx, POSTS, &[feeds])
}

impl Application for Retwis {
    fn name(&self) -> &'static str {
        "retwis"
    }

    fn tables(&self) -> Vec<&'static str> {
        vec![PASSWORDS, FEEDS, POSTS, "orders"]
    }

    fn title(&self) -> &'static str {
        "Short messages and their readers"
    }

    fn functions(&self) -> Functions {
        Functions {
            entry: "retwis",
            populate: "retwis_populate",
            inspect: "retwis_inspect",
            changes: &["retwis_post", "retwis_deliver", "order"],
        }
    }

    fn read_request(&self, number: u64) -> Option<Value> {
        let random = random_from(number);
        let user = pick(random >> 32, USERS);
        let request = match random % 100 {
            0..50 => Request::Timeline { user },
            50..80 => Request::Profile { user },
            80..95 => Request::Login { user, password: password(user) },
            _ => return None,
        };
        Some(json!(request))
    }

    fn change_request(&self, id: &str, choice: Choice) -> Value {
        let user = match choice {
            Choice::Any(random) => pick(random, USERS),
            Choice::Group(group) => group * CIRCLE,
        };
        json!(Request::Post(Post {
            id: id.to_owned(),
            user,
            text: "The moon is out, and half of it is ours.".to_owned(),
            atomic: choice.is_atomic(),
        }))
    }

    fn audit(&self, answers: &ClientAnswers<Value>, state: &State) -> anyhow::Result<Findings> {
        let (rows, feeds) = (state.rows()?, state.objects("feeds")?);
        Ok(audit(&with_typed_rows(answers)?, &rows, &state.orders, &feeds))
    }
}

/// Checks the rows, and that each feed has got each message of its circle once.
fn audit(
    answers: &ClientAnswers<Row>,
    rows: &BTreeMap<String, Row>,
    orders: &BTreeMap<String, u32>,
    feeds: &BTreeMap<u32, Feed>,
) -> Findings {
    let mut findings = Findings::default();
    check_rows(answers, rows, orders, &mut findings);

    let counted = feeds.iter().map(|(user, feed)| (*user, feed.count)).collect();
    let changes = rows.values().flat_map(|row| {
        let deliveries = circle(row.user).zip(&row.numbers);
        deliveries.map(|(reader, number)| Change { object: reader, number: *number })
    });
    check_changes("feed", &counted, changes, &mut findings);
    findings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apps::audit::ClientAnswer;

    #[test]
    fn a_message_that_is_not_in_the_feed_of_a_reader_is_lost() {
        let row = Row { user: 5, text: "hello".to_owned(), numbers: vec![1; 4] };
        let mut feeds: BTreeMap<u32, Feed> =
            circle(5).map(|user| (user, Feed::default())).collect();
        for feed in feeds.values_mut() {
            feed.add("a");
        }
        let rows = [("a".to_owned(), row.clone())].into();
        let answers = [("a".to_owned(), ClientAnswer::Done(row))].into();
        let orders = [("a".to_owned(), 1)].into();
        let findings = audit(&answers, &rows, &orders, &feeds);
        assert!(findings.clean() && findings.effects == 2, "{findings:?}");

        feeds.insert(6, Feed::default());
        let findings = audit(&answers, &rows, &orders, &feeds);
        assert_eq!(
            (findings.lost, findings.doubled, findings.contradicted),
            (1, 0, 0),
            "{findings:?}"
        );
    }
}
