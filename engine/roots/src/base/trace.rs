//! Spans of distributed traces: what ran for a request, on which engine, and for how long.
//!
//! A request has a span. Below it is one span for each attempt of its root. Below an attempt are the spans of
//! the functions that it calls. The Init of each root has its *place* in the trace: the ids of the trace and
//! of the span above the root. So any engine that runs the root goes on with the trace, even if it has
//! inherited the root, or if a function on another engine has started it.

use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};

use crossbeam_queue::ArrayQueue;
use halfmoon_protocol::payload::Status;
pub use halfmoon_protocol::payload::Trace;
use halfmoon_wire::{FunctionName, InstanceId};

use crate::base::Base;

/// The most spans that may wait to be sent. Further ones are lost. So nothing else is slowed down if the
/// collector of traces cannot be reached.
pub const SPANS_MAX: usize = 8 * 1024;

/// What a request says of its caller's trace.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Caller {
    /// The request says nothing. Whether it is traced is decided here.
    #[default]
    Silent,
    /// The caller does not record its trace, in which the request has this place.
    Untraced(Trace),
    /// The request belongs to this place in a trace.
    Traced(Trace),
}

/// What a span is about.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// A client's request, until its root has ended here.
    Request,
    /// An attempt to run a function.
    Attempt,
}

/// A span that has ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Span {
    /// The trace, and the id of this span in it.
    pub place: Trace,
    /// The id of the span above; 0 if there is none.
    pub parent: u64,
    /// What the span is about.
    pub kind: Kind,
    /// The name of the function.
    pub function: String,
    /// The invocation, or the call below it.
    pub instance: InstanceId,
    /// The number of the attempt, from 1; 0 for a request.
    pub attempt: u32,
    /// When the span began, in ns since 1970.
    pub began_ns: u64,
    /// When the span ended, in ns since 1970.
    pub ended_ns: u64,
    /// Why the attempt failed, if it did.
    pub error: Option<String>,
}

/// The spans that have ended and wait to be sent.
#[derive(Debug)]
pub struct Spans {
    ended: ArrayQueue<Span>,
    /// The number of spans that were dropped because the queue was full. [`Spans::take_lost`] resets it.
    lost: AtomicU64,
    /// The sampling threshold for requests whose caller does not decide. Such a request is traced if the
    /// lower 64 bits of its id are below this. Ids are random, so this sets the share of such requests that
    /// are traced.
    traced_below: u64,
    /// Whether the threshold also holds for requests whose caller has decided.
    overrules_callers: bool,
}

impl Caller {
    /// Parses the header `traceparent`. A header that violates the W3C standard is ignored
    /// ([`Caller::Silent`]), as the standard demands.
    #[must_use]
    pub fn parse(header: &str) -> Self {
        let mut fields = header.trim().split('-');
        let mut hex = |digits: usize| {
            let field = fields.next().filter(|field| field.len() == digits)?;
            let is_hex = field.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
            is_hex.then(|| u128::from_str_radix(field, 16).ok()).flatten()
        };
        let fields_read = (hex(2), hex(32), hex(16), hex(2));
        let (Some(version), Some(id), Some(span), Some(flags)) = fields_read else {
            return Self::Silent;
        };

        let span = u64::try_from(span).unwrap_or(0);
        // Only versions after 0 may have further fields.
        let has_wrong_fields = version == 0 && fields.next().is_some();
        if version == 0xff || id == 0 || span == 0 || has_wrong_fields {
            return Self::Silent;
        }
        let is_sampled = flags & 1 == 1;
        let place = Trace { id, span };
        if is_sampled { Self::Traced(place) } else { Self::Untraced(place) }
    }
}

impl Spans {
    /// Makes an empty queue. `share`, from 0 to 1, is the part of the requests that are traced if their
    /// callers do not say whether they are.
    #[must_use]
    pub fn new(share: f64) -> Self {
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it saturates")]
        #[expect(clippy::cast_precision_loss, reason = "a share need not be exact")]
        let traced_below = (share * u64::MAX as f64) as u64;
        let ended = ArrayQueue::new(SPANS_MAX);
        Self { ended, lost: AtomicU64::new(0), traced_below, overrules_callers: false }
    }

    /// Makes the share hold for all requests, whatever their callers say.
    #[must_use]
    pub fn overruling_callers(self) -> Self {
        Self { overrules_callers: true, ..self }
    }

    /// The next span to send.
    pub fn next(&self) -> Option<Span> {
        self.ended.pop()
    }

    /// The number of spans that were dropped since the last call, because the queue was full.
    pub fn take_lost(&self) -> u64 {
        self.lost.swap(0, Ordering::Relaxed)
    }

    fn push(&self, span: Span) {
        if self.ended.push(span).is_err() {
            self.lost.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// The place of a request in a trace, if it is traced. A trace that begins here has the id of the
    /// invocation, so that an operator can find the trace by that id.
    fn place(&self, caller: Caller, root: InstanceId) -> Option<Trace> {
        let place = match caller {
            Caller::Traced(place) | Caller::Untraced(place) if self.overrules_callers => place,
            Caller::Traced(place) => return Some(place),
            Caller::Untraced(_) => return None,
            Caller::Silent => Trace { id: root.0, span: 0 },
        };
        let low = u64::try_from(place.id & u128::from(u64::MAX)).unwrap_or(0);
        (low < self.traced_below || self.traced_below == u64::MAX).then_some(place)
    }
}

/// The function that a span is about.
pub(crate) struct Subject<'a> {
    pub(crate) function: &'a str,
    pub(crate) instance: InstanceId,
    /// The number of the attempt, from 1; 0 for a request.
    pub(crate) attempt: u32,
}

/// A span under way. It ends when it is dropped. So it also ends if a request or an attempt is cut short.
pub(crate) struct Open {
    base: Rc<Base>,
    span: Option<Span>,
}

impl Open {
    /// Begins the span of a request, if it is traced.
    pub(crate) fn request(
        base: &Rc<Base>,
        caller: Caller,
        root: InstanceId,
        function: &FunctionName,
    ) -> Option<Self> {
        let above = base.spans.as_ref()?.place(caller, root)?;
        let subject = Subject { function, instance: root, attempt: 0 };
        Some(Self::begin(base, above, Kind::Request, &subject))
    }

    /// Begins the span of an attempt below another span.
    pub(crate) fn attempt(
        base: &Rc<Base>,
        above: Option<Trace>,
        subject: Subject<'_>,
    ) -> Option<Self> {
        base.spans.as_ref()?;
        Some(Self::begin(base, above?, Kind::Attempt, &subject))
    }

    fn begin(base: &Rc<Base>, above: Trace, kind: Kind, subject: &Subject<'_>) -> Self {
        // 0 stands for no span.
        let id = u64::try_from(base.random.draw() >> 64).unwrap_or(0).max(1);
        let began_ns = (base.clock_ns)();

        let span = Span {
            place: Trace { id: above.id, span: id },
            parent: above.span,
            kind,
            function: subject.function.to_owned(),
            instance: subject.instance,
            attempt: subject.attempt,
            began_ns,
            ended_ns: began_ns,
            error: None,
        };

        Self { base: Rc::clone(base), span: Some(span) }
    }

    /// The place of this span in its trace. Spans below this one need it.
    pub(crate) fn place(&self) -> Option<Trace> {
        self.span.as_ref().map(|span| span.place)
    }

    /// Notes how a function has ended.
    pub(crate) fn ended(&mut self, status: Status) {
        match status {
            Status::Returned => {}
            Status::Failed => self.set_error("the function returned an error".to_owned()),
            Status::Parked => self.set_error("it was parked".to_owned()),
            Status::Cancelled => self.set_error("it was cancelled".to_owned()),
        }
    }

    /// Notes why an attempt has failed or broken off.
    pub(crate) fn set_error(&mut self, error: String) {
        if let Some(span) = &mut self.span {
            span.error = Some(error);
        }
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        if let (Some(mut span), Some(spans)) = (self.span.take(), &self.base.spans) {
            span.ended_ns = (self.base.clock_ns)();
            spans.push(span);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_traceparent_that_violates_the_standard_is_ignored() {
        let id = "4bf92f3577b34da6a3ce929d0e0e4736";
        let place =
            Trace { id: u128::from_str_radix(id, 16).unwrap(), span: 0x00f0_67aa_0ba9_02b7 };
        let parse = |header: String| Caller::parse(&header);
        assert_eq!(parse(format!("00-{id}-00f067aa0ba902b7-01")), Caller::Traced(place));
        assert_eq!(parse(format!(" 00-{id}-00f067aa0ba902b7-03 ")), Caller::Traced(place));
        assert_eq!(parse(format!("01-{id}-00f067aa0ba902b7-01-more")), Caller::Traced(place));
        assert_eq!(parse(format!("00-{id}-00f067aa0ba902b7-00")), Caller::Untraced(place));

        for wrong in [
            String::new(),
            format!("00-{id}"),
            format!("ff-{id}-00f067aa0ba902b7-01"),
            format!("00-{id}-0000000000000000-01"),
            format!("00-{}-00f067aa0ba902b7-01", "0".repeat(32)),
            format!("00-{}-00f067aa0ba902b7-01", id.to_uppercase()),
            format!("00-{id}-00f067aa0ba902b7-01-more"),
            format!("00-+{}-00f067aa0ba902b7-01", &id[1..]),
        ] {
            assert_eq!(parse(wrong.clone()), Caller::Silent, "{wrong}");
        }
    }

    #[test]
    fn the_caller_decides_whether_a_request_is_traced_and_otherwise_the_share_does() {
        let (all, none) = (Spans::new(1.0), Spans::new(0.0));
        let (place, root) = (Trace { id: 1, span: 2 }, InstanceId(7 << 64 | 9));
        for spans in [&all, &none] {
            assert_eq!(spans.place(Caller::Traced(place), root), Some(place));
            assert_eq!(spans.place(Caller::Untraced(place), root), None);
        }
        assert_eq!(all.place(Caller::Silent, root), Some(Trace { id: root.0, span: 0 }));
        assert_eq!(none.place(Caller::Silent, root), None);
    }

    #[test]
    fn a_share_that_overrules_callers_goes_by_the_id_of_their_trace() {
        let half = Spans::new(0.5).overruling_callers();
        let (low, high) = (Trace { id: 1, span: 2 }, Trace { id: u128::MAX, span: 2 });
        assert_eq!(half.place(Caller::Untraced(low), InstanceId(u128::MAX)), Some(low));
        assert_eq!(half.place(Caller::Traced(high), InstanceId(1)), None);

        let all = Spans::new(1.0).overruling_callers();
        assert_eq!(all.place(Caller::Untraced(high), InstanceId(1)), Some(high));
    }
}
