//! The manifest: the description of a program for its deployment, as one line of JSON.
//!
//! This code does not use `serde_json`, because it must work without the feature `json`.

use std::fmt::Write;
use std::time::Duration;

use halfmoon_channel::LAYOUT_VERSION;

use crate::SDK;
use crate::app::{App, Function, Order, Prefer, Table};
use crate::queue::Declared;
use crate::webhook::Webhook;

impl App {
    /// The manifest. `null` means that the engine chooses. A function that waits also has `"waits":true`, and
    /// a watched table `"watched":true`. A schedule is `"schedule":{"cron":"30 2 * * *","zone":"UTC"}`.
    /// A queue is `"queue":{"name":"q","by":"/key","at_once":1,"rate":{"calls":5,"period_ms":1000}}`, where
    /// `by` and `rate` may be left out.
    ///
    /// ```json
    /// {"sdk":"rust 0.2.0","layout":2,
    ///  "functions":[{"name":"f","read_only":false,"timeout_ms":null,"max_attempts":null,
    ///    "retry_for_ms":null,"concurrency":null,"runs_as":"thread"}],
    ///  "tables":[{"name":"t","protocol":"auto","order":"sequential","transactional":false,
    ///    "prefer":"time"}]}
    /// ```
    #[must_use]
    pub fn manifest(&self) -> String {
        self.manifest_of(SDK)
    }

    /// The manifest of a program that uses another SDK on top of this one.
    #[must_use]
    pub fn manifest_of(&self, sdk: &str) -> String {
        let functions: Vec<String> = self.functions.iter().map(function).collect();
        let tables: Vec<String> = self.tables.iter().map(table).collect();
        format!(
            "{{\"sdk\":{},\"layout\":{LAYOUT_VERSION},\"functions\":[{}],\"tables\":[{}]}}",
            text(sdk),
            functions.join(","),
            tables.join(",")
        )
    }
}

fn function(function: &Function) -> String {
    // The smallest value of each setting is one.
    let ms = |time: Option<Duration>| {
        time.map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX).max(1))
    };
    let schedule = function.schedule.as_ref().map(|(cron, zone)| {
        format!(",\"schedule\":{{\"cron\":{},\"zone\":{}}}", text(cron), text(zone))
    });
    let keep_keys =
        ms(function.keep_keys).map(|ms| format!(",\"keep_keys_s\":{}", ms.div_ceil(1000)));
    format!(
        "{{\"name\":{},\"read_only\":{},\"timeout_ms\":{},\"max_attempts\":{},\
         \"retry_for_ms\":{},\"concurrency\":{},\"runs_as\":{}{}{}{}{}{}{}{}{}{}}}",
        text(&function.name),
        function.read_only,
        number(ms(function.timeout)),
        number(function.max_attempts.map(|attempts| u64::from(attempts.max(1)))),
        number(ms(function.retry_for)),
        number(function.concurrency.map(|invocations| u64::from(invocations.max(1)))),
        text(function.runs_as.name()),
        if function.waits { ",\"waits\":true" } else { "" },
        if function.is_batched { ",\"batched\":true" } else { "" },
        if function.keeps_history { ",\"history\":true" } else { "" },
        if function.is_private { ",\"private\":true" } else { "" },
        schedule.unwrap_or_default(),
        if function.is_latest_only { ",\"latest_only\":true" } else { "" },
        keep_keys.unwrap_or_default(),
        function.webhook.as_ref().map(webhook).unwrap_or_default(),
        function.queue.as_ref().map(queue).unwrap_or_default(),
    )
}

fn queue(queue: &Declared) -> String {
    let rate = |(calls, ms)| format!(",\"rate\":{{\"calls\":{calls},\"period_ms\":{ms}}}");
    format!(
        ",\"queue\":{{\"name\":{}{},\"at_once\":{}{}}}",
        text(&queue.name),
        queue.by.as_ref().map(|by| format!(",\"by\":{}", text(by))).unwrap_or_default(),
        queue.at_once,
        queue.rate.map(rate).unwrap_or_default(),
    )
}

fn webhook(webhook: &Webhook) -> String {
    let headers: Vec<String> = webhook.headers.iter().map(|name| text(name)).collect();
    format!(
        ",\"webhook\":{{\"headers\":[{}],\"key_header\":{},\"public_per_s\":{}{}}}",
        headers.join(","),
        webhook.key_header.as_deref().map_or_else(|| "null".to_owned(), text),
        number(webhook.public_per_s.map(u64::from)),
        if webhook.is_without_key { ",\"without_key\":true" } else { "" },
    )
}

fn table(table: &Table) -> String {
    let order = match table.order {
        Order::Sequential => "sequential",
        Order::Relaxed => "relaxed",
    };
    let prefer = match table.prefer.unwrap_or_default() {
        Prefer::Time => "time",
        Prefer::Space => "space",
    };
    let feed_s = table.feed.map(|it| it.as_secs().saturating_add((it.subsec_nanos() > 0).into()));
    let kinds: Vec<String> = table.reads.iter().map(|kind| text(kind)).collect();
    let reads =
        (table.watched && !kinds.is_empty()).then(|| format!(",\"reads\":[{}]", kinds.join(",")));
    format!(
        "{{\"name\":{},\"protocol\":{},\"order\":{},\"transactional\":{},\"prefer\":{}{}{}{}{}{}}}",
        text(&table.name),
        text(table.protocol.name()),
        text(order),
        table.transactional,
        text(prefer),
        if table.prefer == Some(Prefer::Time) { ",\"auto\":true" } else { "" },
        if table.watched { ",\"watched\":true" } else { "" },
        reads.unwrap_or_default(),
        feed_s.map(|keep_s| format!(",\"feed_s\":{keep_s}")).unwrap_or_default(),
        table.store.as_ref().map(|store| format!(",\"store\":{}", text(store))).unwrap_or_default(),
    )
}

/// Writes a number, or `null`.
fn number(number: Option<u64>) -> String {
    number.map_or_else(|| "null".to_owned(), |number| number.to_string())
}

/// Writes a text in quotes, with escapes where JSON needs them.
fn text(text: &str) -> String {
    let mut json = String::from('"');
    for character in text.chars() {
        match character {
            '"' | '\\' => json.extend(['\\', character]),
            '\0'..' ' => {
                write!(json, "\\u{:04x}", u32::from(character))
                    .expect("writing to a string succeeds");
            }
            _ => json.push(character),
        }
    }
    json.push('"');
    json
}
