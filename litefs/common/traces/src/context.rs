//! The header `traceparent` of W3C Trace Context.
//!
//! ```text
//! 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01    version, trace, span, flags
//! ```

use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};

const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");
const TRACESTATE: HeaderName = HeaderName::from_static("tracestate");
const SAMPLED: u8 = 1;
/// Level 2 of the standard: the trace's id is random. Unknown flags are not passed on.
const RANDOM: u8 = 2;

/// A span's place in its trace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Context {
    pub(super) trace_id: u128,
    /// Zero before the first span of a new trace.
    pub(super) span_id: u64,
    flags: u8,
}

impl Context {
    pub(super) fn of_new_trace(is_sampled: bool) -> Context {
        Context {
            trace_id: rand::random::<u128>().max(1),
            span_id: 0,
            flags: u8::from(is_sampled),
        }
    }

    pub(super) fn child(self) -> Context {
        let span_id = rand::random::<u64>().max(1);
        Context { span_id, ..self }
    }

    pub(super) fn is_sampled(self) -> bool {
        self.flags & SAMPLED != 0
    }

    /// Reads a request's context. Without exactly one valid `traceparent`, it removes `tracestate`,
    /// which would belong to another trace.
    pub fn take_from(headers: &mut HeaderMap) -> Option<Context> {
        let mut values = headers.get_all(TRACEPARENT).iter();
        let only = values.next().filter(|_| values.next().is_none());
        let context = only.and_then(|value| Context::parse(value.to_str().ok()?));
        if context.is_none() {
            headers.remove(TRACESTATE);
        }
        context
    }

    /// Makes this span the parent of a request.
    pub fn add_to(self, headers: &mut HeaderMap) {
        let Context {
            trace_id,
            span_id,
            flags,
        } = self;
        let text = format!("00-{trace_id:032x}-{span_id:016x}-{flags:02x}");
        headers.insert(
            TRACEPARENT,
            HeaderValue::try_from(text).expect("hex digits"),
        );
    }

    /// A later version may have more fields. Version `ff` and ids of zero are invalid.
    fn parse(text: &str) -> Option<Context> {
        let mut fields = text.trim().split('-');
        let mut hex = |len: usize| {
            let field = fields.next().filter(|field| field.len() == len)?;
            let is_hex = field
                .bytes()
                .all(|c| matches!(c, b'0'..=b'9' | b'a'..=b'f'));
            u128::from_str_radix(field, 16).ok().filter(|_| is_hex)
        };
        let (version, trace_id, span_id, flags) = (hex(2)?, hex(32)?, hex(16)?, hex(2)?);
        let has_known_form = version != 0xff && (version > 0 || fields.next().is_none());
        (has_known_form && trace_id != 0 && span_id != 0).then_some(Context {
            trace_id,
            span_id: span_id.try_into().ok()?,
            flags: u8::try_from(flags).ok()? & (SAMPLED | RANDOM),
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const IDS: &str = "0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331";

    #[test]
    fn only_one_valid_header_continues_a_trace_and_keeps_its_state() {
        let valid = format!("00-{IDS}-01");
        for (values, is_sampled) in [
            (vec![valid.clone()], Some(true)),
            (vec![format!("00-{IDS}-08")], Some(false)),
            (vec![format!("cc-{IDS}-09-later")], Some(true)),
            (vec![format!("cc-{IDS}-01.later")], None),
            (vec![format!("{valid}-more")], None),
            (vec![format!("ff-{IDS}-01")], None),
            (vec![format!("00-{IDS}-+1")], None),
            (vec![valid.to_uppercase()], None),
            (vec![format!("00-{:032}-b7ad6b7169203331-01", 0)], None),
            (vec![format!("00-{:032}-{:016}-01", 1, 0)], None),
            (vec![valid.clone(), valid], None),
            (vec![], None),
        ] {
            let pairs = values
                .iter()
                .map(|value| (TRACEPARENT, value.parse().unwrap()));
            let mut headers = HeaderMap::from_iter(pairs);
            headers.insert(TRACESTATE, HeaderValue::from_static("a=1"));
            let context = Context::take_from(&mut headers);
            assert_eq!(context.map(Context::is_sampled), is_sampled, "{values:?}");
            assert_eq!(headers.contains_key(TRACESTATE), is_sampled.is_some());
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(39), ..ProptestConfig::default() })]
        #[test]
        fn a_context_is_read_back_and_no_part_of_it_is(
            trace_id in 1_u128.., span_id in 1_u64.., flags in 0_u8..4, cut_len in 0_usize..55,
        ) {
            let (context, mut headers) = (Context { trace_id, span_id, flags }, HeaderMap::new());
            context.add_to(&mut headers);
            prop_assert_eq!(Context::take_from(&mut headers), Some(context));
            let text = headers[TRACEPARENT].to_str().unwrap();
            prop_assert_eq!(Context::parse(&text[..cut_len]), None);
        }
    }
}
