//! Bills subscriptions: it charges cards each month, reminds those who do not pay, and makes refunds.
//! `README.md` in this folder shows how to run it.

mod report;

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use halfmoon::webhook::{Request, Response, Webhook};
use halfmoon::{App, Ctx, Error, Function, JsonFunction, JsonTable, Level, Result, Table};
use ring::hmac;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use ureq::tls::{Certificate, RootCerts, TlsConfig};

/// By the customer's id.
pub(crate) const CUSTOMERS: JsonTable<Customer> = JsonTable::new("customers");
/// By `CUSTOMER/MONTH`, so that a scan finds those of one customer.
const INVOICES: JsonTable<Invoice> = JsonTable::new("invoices");
/// A promise for each invoice that was paid in another way than by the card.
const PAYMENTS: JsonTable<bool> = JsonTable::new("payments");
const RENEW: JsonFunction<(String, String)> = JsonFunction::new("renew");

#[derive(Serialize, Deserialize)]
pub(crate) struct Customer {
    card: String,
    pub(crate) cents: u64,
    last_invoice: Option<String>,
    #[serde(default)]
    cancelled: bool,
}

#[derive(Serialize, Deserialize)]
struct Invoice {
    id: String,
    cents: u64,
    state: State,
}

#[derive(PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum State {
    Open,
    Paid,
    Refunded,
}

fn subscribe(ctx: &mut Ctx, (name, customer): (String, Customer)) -> Result<()> {
    ctx.transaction(|txn| match CUSTOMERS.get(txn, &name)? {
        Some(_) => Err("the customer exists".into()),
        None => CUSTOMERS.put(txn, &name, &customer),
    })
}

/// Renews all subscriptions. The input is the planned time, such as `2027-01-01T03:00:00+00:00`.
fn bill(ctx: &mut Ctx, planned: String) -> Result<()> {
    let month = planned.get(..7).ok_or("the input is not a time")?;
    for name in keys(ctx, CUSTOMERS, "")? {
        RENEW.spawn(ctx, (name, month.to_owned()))?;
    }
    Ok(())
}

/// Makes the invoice for a month, and ends when it is paid.
fn renew(ctx: &mut Ctx, (name, month): (String, String)) -> Result<()> {
    let id = format!("{name}/{month}");
    let opened = ctx.transaction(|txn| {
        let mut customer = CUSTOMERS.get(txn, &name)?.ok_or("no such customer")?;
        if customer.cancelled || INVOICES.get(txn, &id)?.is_some() {
            return Ok(None);
        }
        customer.last_invoice = Some(id.clone());
        let invoice = Invoice { id: id.clone(), cents: customer.cents, state: State::Open };
        CUSTOMERS.put(txn, &name, &customer)?;
        INVOICES.put(txn, &id, &invoice)?;
        Ok(Some((invoice, customer.card)))
    })?;
    let Some((mut invoice, card)) = opened else { return Ok(()) };

    ctx.log(Level::Info, &format!("charging {} cents for {id}", invoice.cents))?;
    let charge = serde_json::json!({"card": card, "cents": invoice.cents});
    if ask_provider(ctx, "charges", &id, &charge)?["paid"] != true {
        let patience = humantime::parse_duration(&setting("REMIND_AFTER")?);
        let deadline = ctx.after(patience.map_err(Error::retry)?)?;
        if PAYMENTS.promise(ctx, &id, deadline)?.is_none() {
            ask_provider(ctx, "reminders", &id, &charge)?;
            PAYMENTS.promise(ctx, &id, None)?;
        }
    }
    report::add(ctx, &id, invoice.cents.into())?;

    // If the customer cancels meanwhile, the later one of the two transactions leads to the refund.
    invoice.state = State::Paid;
    let customer = ctx.transaction(|txn| {
        INVOICES.put(txn, &id, &invoice)?;
        Ok(CUSTOMERS.get(txn, &name)?.ok_or("no such customer")?)
    })?;
    let is_refunded = customer.cancelled && customer.last_invoice == Some(id);
    if is_refunded { refund(ctx, invoice) } else { Ok(()) }
}

/// Ends a subscription, and gives its last month back.
fn cancel(ctx: &mut Ctx, name: String) -> Result<()> {
    let last = ctx.transaction(|txn| {
        let mut customer = CUSTOMERS.get(txn, &name)?.ok_or("no such customer")?;
        let is_first = !std::mem::replace(&mut customer.cancelled, true);
        CUSTOMERS.put(txn, &name, &customer)?;
        customer.last_invoice.filter(|_| is_first).map_or(Ok(None), |id| INVOICES.get(txn, id))
    })?;
    last.filter(|last| last.state == State::Paid).map_or(Ok(()), |last| refund(ctx, last))
}

fn refund(ctx: &mut Ctx, invoice: Invoice) -> Result<()> {
    let invoice = Invoice { state: State::Refunded, ..invoice };
    ask_provider(ctx, "refunds", &invoice.id, &serde_json::json!({"cents": invoice.cents}))?;
    report::add(ctx, &invoice.id, -i128::from(invoice.cents))?;
    INVOICES.put(ctx, &invoice.id, &invoice)
}

fn invoices(ctx: &mut Ctx, name: String) -> Result<Vec<Invoice>> {
    let ids = keys(ctx, INVOICES, &format!("{name}/"))?;
    ids.iter().filter_map(|id| INVOICES.get(ctx, id).transpose()).collect()
}

fn keys<T>(ctx: &mut Ctx, table: JsonTable<T>, prefix: &str) -> Result<Vec<String>> {
    let mut page = table.scan(ctx, prefix, None)?;
    let mut keys = page.keys;
    while let Some(after) = page.next {
        page = table.scan(ctx, prefix, Some(&after))?;
        keys.append(&mut page.keys);
    }
    Ok(keys)
}

/// The provider tells of a payment. The body is the id of the invoice.
fn paid(ctx: &mut Ctx, request: Request) -> Result<Response> {
    let key = hmac::Key::new(hmac::HMAC_SHA256, ctx.secret("webhook_key")?.bytes());
    let signature = BASE64_STANDARD.decode(request.header("x-signature").unwrap_or_default());
    if hmac::verify(&key, &request.body, &signature.unwrap_or_default()).is_err() {
        return Ok(Response::text(401, "the signature is wrong"));
    }

    PAYMENTS.resolve(ctx, &request.body, true)?;
    Ok(Response::text(200, "thank you"))
}

/// Sends a request until it is answered. The provider acts once for each invoice, however often it is asked.
fn ask_provider(ctx: &mut Ctx, path: &str, invoice: &str, body: &Value) -> Result<Value> {
    /// The calls of one worker share its connections.
    static AGENT: LazyLock<Result<ureq::Agent>> = LazyLock::new(agent);

    let api_key = ctx.secret("api_key")?;
    ctx.name_next_effect(path).try_side_effect_json(|| {
        let agent = AGENT.as_ref().map_err(Error::retry)?;
        let answer = agent
            .post(format!("{}/{path}", setting("PROVIDER")?))
            .header("authorization", format!("Bearer {}", api_key.text()?))
            .header("idempotency-key", invoice)
            .content_type("application/json")
            .send(body.to_string());
        let text = answer.and_then(|mut answer| answer.body_mut().read_to_string());
        serde_json::from_str(&text.map_err(Error::retry)?).map_err(Error::retry)
    })
}

/// A client for HTTPS that trusts only the provider's authority.
#[expect(deprecated, reason = "the successor of `ring` takes minutes to build")]
fn agent() -> Result<ureq::Agent> {
    let authority = Certificate::from_pem(setting("PROVIDER_CA")?.as_bytes());
    let tls = TlsConfig::builder()
        .root_certs(RootCerts::new_with_certs(&[authority.map_err(Error::retry)?]))
        .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let config = ureq::Agent::config_builder().timeout_global(Some(Duration::from_secs(10)));
    Ok(config.tls_config(tls.build()).build().into())
}

/// A variable of `halfmoon deploy --env`.
fn setting(name: &str) -> Result<String> {
    std::env::var(name).map_err(|_| Error::retry(format!("deploy with --env {name}=…")))
}

pub(crate) fn app() -> App {
    let webhook = Webhook::new().header("x-signature").without_key().public(100); // Repeats do no harm.
    App::new()
        .table(Table::from(CUSTOMERS).transactional())
        .table(Table::from(INVOICES).transactional())
        .table(Table::from(PAYMENTS).watched())
        .function_with(JsonFunction::new("bill").declare(bill).schedule("0 3 1 * *", "UTC"))
        .function_with(RENEW.declare(renew).waits().concurrency(16))
        .function_with(Function::webhook("paid", webhook, paid))
        .function_with(JsonFunction::new("subscribe").declare(subscribe))
        .function_with(JsonFunction::new("cancel").declare(cancel))
        .function_with(JsonFunction::new("invoices").declare(invoices))
}

fn main() {
    halfmoon::serve(app())
}
