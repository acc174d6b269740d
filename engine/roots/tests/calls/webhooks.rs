//! Which answers of a webhook take its idempotency key.

use halfmoon::webhook::{Request, Response, Webhook};
use halfmoon::{App, Ctx, Function, Protocol, Result, Table};
use halfmoon_roots::command::{Command, Invoke};
use halfmoon_roots::webhooks::Found;
use halfmoon_wire::broken::assert_found;
use halfmoon_wire::payload::{Body, Entry, Init, Lineage, Seed, Stored};
use halfmoon_wire::{Origin, RecordKind, SeqNum, tag};
use tokio::sync::oneshot;

use super::suspended::HEIR;
use super::{BINARY, Gate, TestEngine, keyed, returned};

impl TestEngine {
    /// A delivery of the event `key` to the webhook `f`.
    pub(super) fn delivery(&mut self, key: &str, signature: &str, body: &str) -> Invoke {
        let headers = vec![("signature".to_owned(), signature.to_owned())];
        let request =
            Request { method: "POST".into(), headers, body: body.into(), query: String::new() };
        let invoke = keyed("f", key, &request.encode());

        let (reply, found) = oneshot::channel();
        self.carry_out(Command::FindWebhook(invoke.function.clone(), true, reply));
        let Found::Webhook(spec) = self.answer(found) else { panic!("f is a webhook") };
        Invoke { webhook: Some(spec), ..invoke }
    }

    /// Delivers the event whose key is its body, and returns the status of the answer.
    fn deliver(&mut self, body: &str) -> u16 {
        let delivery = self.delivery(body, "", body);
        status_of(returned(&self.call(delivery)))
    }

    /// Lets `f` answer with this status from now on.
    fn set_status(&mut self, status: u16) {
        self.result("set", &format!("at {}", self.end_of_log()), status.to_string().as_bytes());
    }
}

fn status_of(result: Option<&[u8]>) -> u16 {
    halfmoon_channel::webhook::status(result.unwrap()).unwrap()
}

/// Does what the body says, and answers with the status in the table `t`.
fn told(ctx: &mut Ctx, request: Request) -> Result<Response> {
    match &request.body[..] {
        b"logged read" => drop(ctx.read("cells", "k")?),
        b"callee" => drop(ctx.call("look", "")?),
        b"write" => ctx.write("t", "k", "")?,
        b"write of a callee" => drop(ctx.call("mark", "")?),
        b"spawn" => drop(ctx.spawn("look", "")?),
        b"side effect" => drop(ctx.side_effect(Vec::new)?),
        _ => {}
    }
    let status = ctx.read("t", "status")?.ok_or("no status is set")?;
    Ok(Response::text(String::from_utf8_lossy(&status).parse().unwrap_or(0), ""))
}

fn with_told() -> TestEngine {
    let app = App::new().table("t").table(Table::new("cells").protocol(Protocol::HalfmoonWrite));
    let app = app
        .function_with(Function::webhook("f", Webhook::new(), told))
        .function("set", |ctx, status| ctx.write("t", "status", status).map(|()| Vec::new()))
        .function("mark", |ctx, _| ctx.write("t", "k", "").map(|()| Vec::new()))
        .function("look", |ctx, _| ctx.read("t", "k").map(|_| Vec::new()));
    TestEngine::new(app)
}

#[test]
fn an_answer_that_asks_for_another_delivery_frees_the_key_unless_something_has_changed() {
    let mut engine = with_told();
    for (body, first, frees_key) in [
        ("read", 503, true),
        ("read again", 429, true),
        ("logged read", 500, true),
        ("callee", 503, true),
        ("read for good", 404, false),
        ("write", 503, false),
        ("write of a callee", 503, false),
        ("spawn", 503, false),
        ("side effect", 503, false),
    ] {
        engine.set_status(first);
        assert_eq!(engine.deliver(body), first, "{body}");
        engine.set_status(200);
        engine.trim();
        let second = if frees_key { 200 } else { first };
        assert_eq!(engine.deliver(body), second, "{body}");

        // The event is handled, whatever the function would say now.
        engine.set_status(503);
        engine.trim();
        assert_eq!(engine.deliver(body), second, "{body}");
    }
}

#[test]
fn a_webhook_keeps_its_keys_for_a_week_and_any_function_for_its_own_time() {
    use halfmoon_wire::payload::KeptFor;

    let own =
        Function::new("own", |_, _| Ok(Vec::new())).keep_keys(std::time::Duration::from_secs(9));
    let hook = Function::webhook("f", Webhook::new(), |ctx, _| {
        ctx.spawn("own", "").map(|_| Response::text(200, ""))
    });
    let app = App::new().function_with(hook).function_with(own);
    let mut engine = TestEngine::new(app);
    engine.deliver("event");
    let entries = engine.entries();
    let times = entries.iter().flat_map(Entry::inits).map(|init| init.lineage.kept_for);
    let expected = [(7 * 24 * 3600, true), (9, false)];
    assert_eq!(
        Vec::from_iter(times.take(2)),
        expected.map(|(time_s, is_minimum)| Some(KeptFor { time_s, is_minimum }))
    );
}

#[test]
fn a_real_request_does_not_share_the_refusal_of_a_forged_one_while_another_engine_has_the_event() {
    let gate = Gate::default();
    let at_gate = gate.clone();
    let check = move |_: &mut Ctx, request: Request| {
        at_gate.pass();
        Ok(Response::text(if request.header("signature") == Some("good") { 200 } else { 401 }, ""))
    };
    let function = Function::webhook("f", Webhook::new().header("signature"), check);
    let mut engine = TestEngine::new(App::new().function_with(function));
    let [forged, real] = ["bad", "good"].map(|signature| engine.delivery("1", signature, "paid"));
    let forged = engine.invoke(forged);
    engine.until_at_gate(&gate, 1);

    // Another engine has got the real request, too.
    let (root, input) = (real.id, real.input.clone());
    let init = Init {
        root,
        cursor: Some(SeqNum(engine.end_of_log())),
        function: halfmoon_wire::FunctionName::recorded("f"),
        version: halfmoon_registry::manifest::Version::of(BINARY).0,
        fingerprint: halfmoon_host::ids::fingerprint(b"POST ?\npaid"),
        input: Stored::Inline(input),
        mode: Default::default(),
        read_only: false,
        keeps_result: true,
        trace: None,
        seed: Some(Seed { secret: 1, has_key: true, ..Seed::default() }),
        launch: Default::default(),
        provenance: Default::default(),
        lineage: Lineage::default(),
        queuing: None,
    };
    let run = halfmoon_protocol::ids::run_of(&init);
    let entry =
        Entry { instance: root, run, init: Some(init), argument_hash: None, body: Body::Init };
    let origin = Origin { engine: HEIR.0, incarnation: HEIR.1, ..Origin::default() };
    let tags = [tag::step(root), tag::init(run), tag::intent()];
    engine.world.log.borrow_mut().put(RecordKind::Data, origin, &tags, &entry.encode());
    engine.until("that Init", |engine| engine.inner.unfinished_of_cluster() == 1);

    let real = engine.invoke(real);
    gate.open();
    let answers = [forged, real].map(|answer| status_of(returned(&engine.answer(answer))));
    assert_eq!(answers, [401, 200]);
}

#[test]
fn each_planted_bug_is_found() {
    assert_found(&[
        (
            "KeyFreedAfterEffect",
            an_answer_that_asks_for_another_delivery_frees_the_key_unless_something_has_changed,
        ),
        (
            "JoinsOtherRun",
            a_real_request_does_not_share_the_refusal_of_a_forged_one_while_another_engine_has_the_event,
        ),
    ]);
}
