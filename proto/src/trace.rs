//! Distributed tracing. Callers propagate the W3C `traceparent` in gRPC metadata, log entries and deltas.
//!
//! Until [`enable`] is called, no spans are created and no context is sent. Spans use the target [`TARGET`], which is
//! excluded from logs; the binary chooses the exporter.
//!
//! Invariant: a malformed context is treated as absent.

use opentelemetry::Context;
use opentelemetry::trace::{SpanContext, SpanId, TraceContextExt as _, TraceFlags, TraceId, TraceState};
use std::sync::atomic::{AtomicBool, Ordering};
use tonic::metadata::MetadataMap;
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt as _;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::trace::*;

/// Target of every span that is exported.
pub const TARGET: &str = "fairlead::trace";
/// The gRPC metadata key that carries the trace context.
pub const HEADER: &str = "traceparent";
/// Maximum number of trace contexts in one delta. The newest ones are kept.
pub const MAX_CONTEXTS_PER_DELTA: usize = 4;

static ENABLED: AtomicBool = AtomicBool::new(false);

/// Enables span creation. Call this once an exporter is installed.
pub fn enable() {
    ENABLED.store(true, Ordering::Relaxed);
}

/// Returns whether tracing is enabled.
#[must_use]
pub fn is_enabled() -> bool {
    ENABLED.load(Ordering::Relaxed)
}

/// Returns a span's `traceparent`, or `None` if tracing is disabled or the span's target is not [`TARGET`]. Unsampled
/// spans have one too, so that downstream processes make the same sampling decision.
#[must_use]
pub fn context(span: &Span) -> Option<String> {
    if !is_enabled() || span.metadata().is_none_or(|metadata| metadata.target() != TARGET) {
        return None;
    }
    let context = span.context();
    let span_context = context.span().span_context().clone();
    span_context.is_valid().then(|| render(&span_context))
}

/// Returns a span's `traceparent` for storage, or an empty string if the span is not sampled.
#[must_use]
pub fn sampled_context(span: &Span) -> String {
    context(span).filter(|text| text.ends_with("01")).unwrap_or_default()
}

/// Returns whether the current span is part of a traced call.
#[must_use]
pub fn is_in_traced_call() -> bool {
    is_enabled() && context(&Span::current()).is_some()
}

/// Makes `span` a child of the remote context `traceparent`, and returns it.
#[must_use]
pub fn with_remote_parent(span: Span, traceparent: &str) -> Span {
    if let Some(parent) = parse(traceparent) {
        // This fails only for a disabled span, which needs no parent.
        let _ = span.set_parent(Context::new().with_remote_span_context(parent));
    }
    span
}

/// Adds the current span's `traceparent` to a call's metadata.
pub fn inject(metadata: &mut MetadataMap) {
    if let Some(value) = context(&Span::current()).and_then(|text| text.parse().ok()) {
        metadata.insert(HEADER, value);
    }
}

fn render(context: &SpanContext) -> String {
    let flags = context.trace_flags() & TraceFlags::SAMPLED;
    format!("00-{:032x}-{:016x}-{:02x}", context.trace_id(), context.span_id(), flags)
}

/// Parses a `traceparent` (W3C Trace Context, section 3.2). Accepts version 00 and the first four fields of later
/// versions.
#[must_use]
pub fn parse(text: &str) -> Option<SpanContext> {
    let mut fields = text.split('-');
    let mut next = |length: usize| {
        let field = fields.next()?;
        let is_hex = field.bytes().all(|byte| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte));
        (field.len() == length && is_hex).then_some(field)
    };
    let (version, trace, span, flags) = (next(2)?, next(32)?, next(16)?, next(2)?);
    if version == "ff" || (version == "00" && fields.next().is_some()) {
        return None;
    }
    let flags = TraceFlags::new(u8::from_str_radix(flags, 16).ok()?) & TraceFlags::SAMPLED;
    let (trace, span) = (TraceId::from_hex(trace).ok()?, SpanId::from_hex(span).ok()?);
    let context = SpanContext::new(trace, span, flags, true, TraceState::NONE);
    context.is_valid().then_some(context)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn rejects_malformed_traceparent() {
        let good = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        assert_eq!(parse(good).map(|context| render(&context)).as_deref(), Some(good));
        let later = "cc-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-03-more";
        assert!(parse(later).is_some_and(|context| context.is_sampled()));
        for bad in [
            "",
            "00",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01-more",
            "ff-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
            "00-4BF92F3577B34DA6A3CE929D0E0E4736-00f067aa0ba902b7-01",
            "00-00000000000000000000000000000000-00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-0000000000000000-01",
            "00-4bf92f3577b34da6a3ce929d0e0e473-600f067aa0ba902b7-01",
        ] {
            assert!(parse(bad).is_none(), "{bad}");
        }
    }

    #[test]
    fn sends_nothing_when_disabled() {
        let mut request = tonic::Request::new(());
        inject(request.metadata_mut());
        assert!(request.metadata().is_empty() && !is_in_traced_call());
        assert_eq!(sampled_context(&Span::current()), "");
    }

    proptest! {
        #[test]
        fn traceparent_round_trips(trace in 1_u128.., span in 1_u64.., sampled in any::<bool>()) {
            let flags = if sampled { TraceFlags::SAMPLED } else { TraceFlags::NOT_SAMPLED };
            let context = SpanContext::new(trace.into(), span.into(), flags, true, TraceState::NONE);
            prop_assert_eq!(parse(&render(&context)), Some(context));
        }

        #[test]
        fn parse_never_panics(text in ".{0,80}") {
            let _ = parse(&text);
        }
    }
}
