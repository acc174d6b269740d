//! Small changes of large values, and reads in place. Each test judges by what reaches the log and the
//! storage nodes, and by the bytes that the engine copies.

use std::sync::atomic::{AtomicU64, Ordering};

use halfmoon::{App, AsyncCtx, Ctx, Function, Result, Table};
use halfmoon_registry::Consent;
use halfmoon_registry::manifest::{Manifest, Version};
use halfmoon_roots::command::{Command, DeployBinary, Invoke};
use halfmoon_wire::broken::assert_found;

use super::{BINARY, Gate, TestEngine, keyed, returned};

const LEN: usize = 300_000;
const MIB: usize = 1 << 20;

fn new_call(function: &str, input: &[u8]) -> Invoke {
    static CALLS: AtomicU64 = AtomicU64::new(0);
    keyed(function, &CALLS.fetch_add(1, Ordering::Relaxed).to_string(), input)
}

/// The input of a function is a position in the book, and the bytes to put there.
fn input(offset: usize, bytes: &[u8]) -> Vec<u8> {
    [&offset.to_le_bytes(), bytes].concat()
}

fn parse(input: &[u8]) -> (usize, &[u8]) {
    let (offset, bytes) = input.split_first_chunk().unwrap();
    (usize::from_le_bytes(*offset), bytes)
}

fn splice(book: &mut Vec<u8>, (offset, bytes): (usize, &[u8])) {
    book.splice(offset..book.len().min(offset + bytes.len()), bytes.iter().copied());
}

fn digest(book: &[u8]) -> Vec<u8> {
    halfmoon_wire::wait::digest(Some(book)).to_le_bytes().to_vec()
}

fn range(ctx: &mut Ctx, input: &[u8]) -> Result<Vec<u8>> {
    let (offset, bytes) = parse(input);
    ctx.transaction(|txn| {
        txn.write_at("t", "book", offset, bytes)?;
        Ok(digest(&txn.read("t", "book")?.unwrap()))
    })
}

async fn async_range(ctx: &mut AsyncCtx, input: &[u8]) -> Result<Vec<u8>> {
    let (offset, bytes) = parse(input);
    ctx.transaction(async |txn| txn.write_at("t", "book", offset, bytes).await).await?;
    Ok(digest(&ctx.read("t", "book").await?.unwrap()))
}

fn update(ctx: &mut Ctx, input: &[u8]) -> Result<Vec<u8>> {
    let change = |old: Option<&[u8]>| {
        let mut book = old.unwrap().to_vec();
        splice(&mut book, parse(input));
        book
    };
    Ok(digest(&ctx.update("t", "book", change)?))
}

fn draft(ctx: &mut Ctx, input: &[u8]) -> Result<Vec<u8>> {
    ctx.transaction(|txn| {
        let mut book = txn.read("t", "book")?.unwrap().to_vec();
        splice(&mut book, parse(input));
        let mut draft = txn.draft(book.len())?;
        draft.copy_from_slice(&book);
        txn.write_draft("t", "book", draft).map(|()| digest(&book))
    })
}

/// The functions that change the book. Each returns the digest of the new one.
const CHANGES: [&str; 5] = ["range", "async_range", "update", "draft", "in_callee"];

fn app() -> App {
    App::new()
        .table(Table::new("t").transactional())
        .function("fill", |ctx, _| ctx.write("t", "book", vec![0; LEN]).map(|()| Vec::new()))
        .function("look", |ctx, _| Ok(digest(&ctx.read("t", "book")?.unwrap())))
        .function("range", range)
        .function_with(Function::new_async("async_range", async_range))
        .function("update", update)
        .function("draft", draft)
        .function("in_callee", |ctx, input| {
            ctx.transaction(|txn| {
                txn.write_at("t", "book", 0, [])?;
                Ok(txn.call("rewrite", input)?.to_vec())
            })
        })
        .function("rewrite", |ctx, input| {
            let mut book = ctx.read("t", "book")?.unwrap().to_vec();
            splice(&mut book, parse(input));
            ctx.write("t", "book", &book).map(|()| digest(&book))
        })
}

/// An engine with a book, and the model of that book.
struct Books {
    engine: TestEngine,
    model: Vec<u8>,
}

impl Books {
    fn new(app: App) -> Self {
        let mut engine = TestEngine::new(app);
        engine.call(new_call("fill", b""));
        Self { engine, model: vec![0; LEN] }
    }

    fn change(&mut self, function: &str, offset: usize, bytes: &[u8]) {
        splice(&mut self.model, (offset, bytes));
        let changed = self.engine.call(new_call(function, &input(offset, bytes)));
        assert_eq!(returned(&changed), Some(&digest(&self.model)[..]), "{function} at {offset}");
        self.check();
    }

    fn check(&mut self) {
        let seen = self.engine.call(new_call("look", b""));
        assert_eq!(returned(&seen), Some(&digest(&self.model)[..]));
    }

    /// How often a book was stored.
    fn stored(&mut self) -> usize {
        let count = |node| self.engine.world.node(node).store.values.len();
        (0..3).map(count).max().unwrap()
    }

    fn fetches_and_copies(&self) -> (u64, u64) {
        let metrics = self.engine.inner.metrics().snapshot();
        (metrics.cache_misses_total, metrics.value_bytes_copied_total)
    }
}

#[test]
fn a_small_change_is_neither_stored_nor_fetched_nor_copied() {
    let mut books = Books::new(app());
    (0..3).for_each(|offset| books.change("range", offset, b"warm"));
    let before = books.fetches_and_copies();
    for (index, function) in (1..).zip(CHANGES.repeat(4)) {
        books.change(function, index * 9973, b"12345678");
        books.change(function, books.model.len(), b"it grows");
    }
    assert_eq!((books.stored(), books.fetches_and_copies()), (1, before));
    let log = books.engine.world.log.borrow();
    assert!(log.records.iter().all(|record| record.bytes.len() < 2000));
}

#[test]
fn a_book_equals_its_model_whatever_changes_it() {
    for lack_views in [false, true] {
        let (mut books, mut random) = (Books::new(app()), fastrand::Rng::with_seed(1));
        books.engine.control.lack_views.set(lack_views);
        books.engine.workers.limit_locked_arenas(lack_views.then_some(0));
        for round in 1..=40 {
            let bytes = vec![round; random.choice([1, 8, 1500, 9000]).unwrap()];
            let offset = random.usize(..=books.model.len());
            books.change(random.choice(CHANGES).unwrap(), offset, &bytes);
            if round % 8 == 0 {
                books.engine.trim();
                books.check();
            }
        }
        assert!((2..25).contains(&books.stored()), "{}", books.stored());
    }
}

#[test]
fn a_patch_is_not_applied_to_other_bytes() {
    let mut books = Books::new(app());
    books.change("range", 0, b"first");
    for node in 0..3 {
        books.engine.world.node(node).store.values.values_mut().for_each(|value| value[100] ^= 1);
    }
    let mut engine = books.engine.replaced_by(super::suspended::HEIR);
    let seen = format!("{:?}", engine.call(new_call("look", b"")));
    assert!(seen.contains("is damaged"), "{seen}");
}

#[test]
fn rivals_that_rewrite_a_book_do_not_store_it_in_vain() {
    const CALLS: usize = 8;
    let gate = Gate::default();
    let at_gate = gate.clone();
    let app = app().function("raise", move |ctx, _| {
        let raise = |old: Option<&[u8]>| {
            at_gate.pass();
            vec![old.unwrap()[0] + 1; LEN]
        };
        ctx.update("t", "book", raise).map(|_| Vec::new())
    });
    let mut books = Books::new(app);
    let answers = [(); CALLS].map(|()| books.engine.invoke(new_call("raise", b"")));
    books.engine.until_at_gate(&gate, CALLS);
    gate.open();
    answers
        .into_iter()
        .for_each(|answer| assert!(returned(&books.engine.answer(answer)).is_some()));

    books.model.fill(CALLS as u8);
    books.check();
    assert_eq!(books.stored(), 1 + CALLS);
}

#[test]
fn an_engine_keeps_what_it_writes_once_it_has_read_the_object() {
    let mut books = Books::new(app());
    books.check();
    let (fetches, _) = books.fetches_and_copies();
    for _ in 0..3 {
        books.engine.call(new_call("fill", b""));
        books.check();
    }
    assert_eq!((books.stored(), books.fetches_and_copies().0), (4, fetches));
}

#[test]
fn a_json_list_that_grows_at_its_end_is_not_stored_anew() {
    let app = app().function("say", |ctx, _| {
        let say = |said: Option<Vec<String>>| {
            [said.unwrap_or_else(|| vec!["hello".to_owned(); 10_000]), vec!["again".to_owned()]]
                .concat()
        };
        Ok(ctx.update_json("t", "talk", say)?.len().to_string().into_bytes())
    });
    let mut books = Books::new(app);
    for count in 10_001..10_010 {
        let said = books.engine.call(new_call("say", b""));
        assert_eq!(returned(&said), Some(count.to_string().as_bytes()));
    }
    assert_eq!(books.stored(), 2);
}

#[test]
fn nothing_commits_beside_a_range_that_is_refused() {
    let app = app().function("careless", |ctx, input| {
        ctx.transaction(|txn| {
            txn.write_at("t", "book", 0, "first")?;
            drop(txn.write_at("t", "book", parse(input).0, "second"));
            Ok(Vec::new())
        })
    });
    let mut books = Books::new(app);
    for (offset, why) in
        [(LEN + 1, "has only 300000 bytes"), (16 * MIB, "bytes that a value may have")]
    {
        let ended = format!("{:?}", books.engine.call(new_call("careless", &input(offset, b""))));
        assert!(ended.contains(why), "{ended}");
        books.check();
    }
}

#[test]
fn a_view_stays_as_it_is_while_others_change_the_book() {
    let gate = Gate::default();
    let at_gate = gate.clone();
    let app = app().function("hold", move |ctx, _| {
        let view = ctx.read("t", "book")?.unwrap();
        at_gate.pass();
        Ok(digest(&view))
    });
    let mut books = Books::new(app);
    books.change("range", 0, b"before");

    let (held, before) = (books.engine.invoke(new_call("hold", b"")), digest(&books.model));
    books.engine.until_at_gate(&gate, 1);
    (0..3).for_each(|offset| books.change("range", offset, b"after"));
    gate.open();
    assert_eq!(returned(&books.engine.answer(held)), Some(&before[..]));
}

/// Together, the calls hold more than an arena has room for.
#[test]
fn calls_that_hold_values_do_not_wait_for_each_other() {
    const CALLS: usize = 40;
    let gate = Gate::default();
    let at_gate = gate.clone();
    let app = app().function("hold", move |ctx, _| {
        let views = [ctx.read("t", "book")?, ctx.read("t", "book")?, ctx.read("t", "book")?];
        at_gate.pass();
        Ok(digest(views[2].as_ref().unwrap()))
    });
    let mut books = Books::new(app);
    let answers = [(); CALLS].map(|()| books.engine.invoke(new_call("hold", b"")));
    books.engine.until_at_gate(&gate, CALLS);
    gate.open();
    for answer in answers {
        assert_eq!(returned(&books.engine.answer(answer)), Some(&digest(&books.model)[..]));
    }
    assert_eq!(books.engine.counted(|m| &m.attempts_total), 1 + CALLS as u64);
    assert_eq!(books.fetches_and_copies().0, 2, "one read lands in the worker, and one is kept");
}

/// Each call holds more than a third of the memory that all views together may take.
#[test]
fn a_third_namespace_gets_the_memory_for_views_from_the_workers_of_another() {
    const ALL_VIEWS_BYTES: u64 = 96 * MIB as u64;
    let app = App::new().table(Table::new("t").transactional()).function("hold", |ctx, _| {
        let values: Result<Vec<_>> = (0..54).map(|_| ctx.read("t", "large")).collect();
        Ok(vec![values?.iter().flatten().count() as u8])
    });
    let app = app.function("fill", |ctx, _| {
        ctx.write("t", "large", vec![0; 1_000_000]).map(|()| Vec::new())
    });
    let mut engine = TestEngine::new(app);

    for namespace in ["a", "b", "c"] {
        let deploy = DeployBinary {
            namespace: namespace.to_owned(),
            protocol: None,
            reach: None,
            manifest: Manifest::parse(engine.app.manifest().as_bytes()).unwrap(),
            version: Version::of(BINARY),
            binary: BINARY.into(),
            consent: Consent::default(),
        };
        engine.ask(|reply| Command::Deploy(Box::new(deploy), reply)).unwrap();
        engine.call(new_call(&format!("{namespace}.fill"), b""));
        let held = engine.call(new_call(&format!("{namespace}.hold"), b""));
        assert_eq!(returned(&held), Some(&[54][..]), "{namespace}");
    }
    assert_eq!(engine.counted(|m| &m.attempts_total), 6);
    engine.until("the end of a worker", |it| it.counted(|m| &m.view_bytes) <= ALL_VIEWS_BYTES);
    assert!(engine.counted(|m| &m.view_bytes) > ALL_VIEWS_BYTES * 2 / 3, "only one gives way");
}

#[test]
fn every_value_and_draft_begins_at_a_multiple_of_64_bytes() {
    let app = app().function("align", |ctx, _| {
        let mut addresses = Vec::new();
        for len in [0, 1, 24, 1000, 1100, 40_000, LEN].repeat(2) {
            let draft = ctx.draft(len)?;
            addresses.push(draft.as_ptr().addr());
            ctx.write_draft("t", "k", draft)?;
            addresses.push(ctx.read("t", "k")?.unwrap().as_ptr().addr());
            addresses.push(ctx.read_many("t", &["k"])?[0].as_ref().unwrap().as_ptr().addr());
        }
        Ok(addresses.iter().map(|address| (address % 64) as u8).collect())
    });
    let aligned = Books::new(app).engine.call(new_call("align", b""));
    assert_eq!(returned(&aligned), Some(&[0; 42][..]));
}

#[test]
fn each_planted_bug_is_found() {
    let held: fn() = a_view_stays_as_it_is_while_others_change_the_book;
    assert_found(&[
        ("ViewChangesUnderReader", held),
        ("DigestUnchecked", a_patch_is_not_applied_to_other_bytes),
        ("RivalsStore", rivals_that_rewrite_a_book_do_not_store_it_in_vain),
    ]);
}
