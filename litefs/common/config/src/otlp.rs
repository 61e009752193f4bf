//! Section `otlp`: where the node sends its traces.
//!
//! The node does not read the variables `OTEL_*` by itself. They are usually meant for the programs
//! of `exec`, which share its environment. The keys have the formats of those variables.

use hyper::Uri;
use hyper::header::{HeaderName, HeaderValue};
use percent_encoding::percent_decode_str;

use super::{ConfigError, file};

const PATH: &str = "/v1/traces";
const MILLION: f64 = 1e6;

/// Section `otlp`, if it has an endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Otlp {
    /// The URL that takes the spans.
    pub url: Uri,
    /// Headers of each request. Their values are secret, and `Debug` hides them.
    pub headers: Vec<(HeaderName, HeaderValue)>,
    /// How many of a million new traces are recorded.
    pub sampled_per_million: u32,
    /// The attribute `service.name`.
    pub service_name: String,
}

impl Otlp {
    pub(super) fn from_file(file: file::Otlp) -> Result<Option<Otlp>, ConfigError> {
        let given = |text: Option<String>| {
            (text.map(|text| text.trim().to_owned())).filter(|text| !text.is_empty())
        };
        let headers = headers(&file.headers.unwrap_or_default()).ok_or_else(|| {
            let remedy = "write NAME=VALUE, with commas between several, and %2C for a comma";
            ConfigError::setting("otlp.headers", "it is not a list of headers", remedy)
        })?;
        let ratio = given(file.sample_ratio).map_or(Some(1.0), |text| text.parse().ok());
        let ratio = ratio.filter(|ratio| (0.0..=1.0).contains(ratio));
        let ratio: f64 = ratio.ok_or_else(|| {
            let problem = "it is not a number from 0 to 1";
            ConfigError::setting("otlp.sample-ratio", problem, "write 0.1 for a tenth")
        })?;
        let Some(endpoint) = given(file.endpoint) else {
            return Ok(None);
        };
        let url = url(&endpoint).ok_or_else(|| {
            let problem = "it is not a URL of HTTP or HTTPS without a password and a query";
            let remedy = "write http://HOST:4318, and put credentials into otlp.headers";
            ConfigError::setting("otlp.endpoint", problem, remedy)
        })?;
        #[expect(clippy::cast_possible_truncation, reason = "a million at most")]
        let sampled_per_million = (ratio * MILLION).round() as u32;
        Ok(Some(Otlp {
            url,
            headers,
            sampled_per_million,
            service_name: given(file.service_name).unwrap_or_else(|| "litefs".to_owned()),
        }))
    }
}

/// Appends the path of traces to a base URL, as for `OTEL_EXPORTER_OTLP_ENDPOINT`.
fn url(endpoint: &str) -> Option<Uri> {
    let base = endpoint.trim_end_matches('/').trim_end_matches(PATH);
    let url: Uri = format!("{base}{PATH}").parse().ok()?;
    let is_web = matches!(url.scheme_str()?, "http" | "https");
    let has_user = url.authority()?.as_str().contains('@');
    (is_web && !has_user && !endpoint.contains(['?', '#'])).then_some(url)
}

/// Reads the format of `OTEL_EXPORTER_OTLP_HEADERS`, whose values are percent-encoded.
fn headers(list: &str) -> Option<Vec<(HeaderName, HeaderValue)>> {
    let pairs = list.split(',').filter(|pair| !pair.trim().is_empty());
    let header = |pair: &str| {
        let (name, value) = pair.split_once('=')?;
        let value = Vec::from_iter(percent_decode_str(value.trim()));
        let mut value = HeaderValue::from_bytes(&value).ok()?;
        value.set_sensitive(true);
        Some((name.trim().parse().ok()?, value))
    };
    pairs.map(header).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(text: &str) -> Result<Option<Otlp>, String> {
        let file = file::File::parse(&format!("otlp: {{{text}}}")).map_err(|e| e.to_string())?;
        Otlp::from_file(file.otlp.unwrap()).map_err(|error| error.to_string())
    }

    #[test]
    fn an_endpoint_switches_traces_on_and_gets_the_path_once() {
        assert_eq!(parse("endpoint: '', sample-ratio: 1"), Ok(None));
        for endpoint in ["http://c/x", "HTTP://c/x/", "http://c/x/v1/traces"] {
            let otlp = parse(&format!("endpoint: '{endpoint}', sample-ratio: 0.25"));
            let otlp = otlp.unwrap().unwrap();
            assert_eq!(otlp.url, "http://c/x/v1/traces");
            assert_eq!(otlp.sampled_per_million, 250_000);
        }
    }

    #[test]
    fn a_wrong_setting_is_named_and_no_secret_is_shown() {
        for (text, key) in [
            ("endpoint: 'c:4318'", "otlp.endpoint"),
            ("endpoint: 'grpc://c'", "otlp.endpoint"),
            ("endpoint: 'http://a:hunter2@c'", "otlp.endpoint"),
            ("endpoint: 'http://c?key=hunter2'", "otlp.endpoint"),
            ("headers: 'Key: hunter2'", "otlp.headers"),
            ("headers: 'key=hunter2%0d%0ax'", "otlp.headers"),
            ("sample-ratio: 10", "otlp.sample-ratio"),
            ("sample-ratio: NaN", "otlp.sample-ratio"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(key) && !error.contains("hunter2"), "{error}");
        }
        let shown = format!("{:?}", parse("endpoint: 'http://c', headers: key=hunter2"));
        assert!(shown.contains("key") && !shown.contains("hunter2"));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(39), ..ProptestConfig::default() })]
        #[test]
        fn encoded_headers_are_read_back(pairs in prop::collection::vec(("[a-z-]{1,9}", "[ -~]{0,20}"), 0..4)) {
            let encode = |value| percent_encoding::utf8_percent_encode(value, percent_encoding::NON_ALPHANUMERIC);
            let list = pairs.iter().map(|(name, value)| format!("{name} = {}", encode(value)));
            let read = headers(&Vec::from_iter(list).join(", ")).unwrap();
            let read = read.iter().map(|(name, value)| (name.to_string(), value.to_str().unwrap().to_owned()));
            prop_assert_eq!(&Vec::from_iter(read), &pairs);
        }
    }
}
