//! Reads the standard OpenTelemetry environment variables. Pure.
//!
//! As the specification asks, an empty variable counts as unset, and an invalid one is reported and ignored. No message
//! contains a header or a URL, because they can hold credentials.

use http::{HeaderMap, HeaderName, HeaderValue, Uri};
use opentelemetry::KeyValue;
use opentelemetry_sdk::trace::{BatchConfig, BatchConfigBuilder, Sampler};
use percent_encoding::percent_decode_str;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

const ENDPOINT: &str = "OTEL_EXPORTER_OTLP_ENDPOINT";
const TRACES_ENDPOINT: &str = "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT";
/// The largest queue or batch, in spans. The queue is allocated at startup.
const MAX_SPANS: u32 = 65_536;
/// The largest timeout or delay, in milliseconds. The specification limits them to 31 bits.
const MAX_MILLISECONDS: u32 = i32::MAX.unsigned_abs();

/// The transport of OTLP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// `grpc`
    Grpc,
    /// `http/protobuf`
    Http,
}

/// The value of a variable, with the variable's name for messages.
#[derive(Clone)]
pub struct Variable {
    /// The name of the variable.
    pub name: String,
    /// Its value, which is not empty.
    pub value: String,
}

/// Where and how to send spans.
pub struct ExporterConfig {
    /// The transport.
    pub protocol: Protocol,
    /// The collector's `http` or `https` URL, with the full path for [`Protocol::Http`].
    pub url: Uri,
    /// Headers to send with each batch. Their values are marked as sensitive.
    pub headers: HeaderMap,
    /// Time limit for one batch, including retries.
    pub timeout: Duration,
    /// Whether to compress requests.
    pub gzip: bool,
    /// The file with the CAs to trust instead of the system's.
    pub ca_file: Option<Variable>,
    /// The file with the client's certificate chain.
    pub certificate_file: Option<Variable>,
    /// The file with the client's private key.
    pub key_file: Option<Variable>,
}

/// The collector that `--otlp-endpoint` or the configuration file names.
#[derive(Clone, Copy)]
pub enum ConfiguredEndpoint<'a> {
    /// From the command line, which overrides the variables.
    Flag(&'a str),
    /// From the configuration file, which the variables override.
    File(Option<&'a str>),
}

/// The collector's URL is invalid.
#[derive(Debug)]
pub struct InvalidEndpoint {
    /// Names the setting and what it must be.
    pub message: String,
    /// Whether the URL came from a variable, which may be meant for other programs.
    pub is_from_environment: bool,
}

/// The `OTEL_*` variables of a process.
pub struct Environment {
    variables: BTreeMap<String, String>,
    /// One message for each value that was read and ignored.
    pub warnings: Vec<String>,
}

impl Environment {
    /// Keeps the OpenTelemetry variables among `variables`.
    pub fn new(variables: impl IntoIterator<Item = (String, String)>) -> Self {
        let trimmed = variables.into_iter().map(|(name, value)| (name, value.trim().to_owned()));
        let variables = trimmed.filter(|(name, value)| name.starts_with("OTEL_") && !value.is_empty()).collect();
        Self { variables, warnings: Vec::new() }
    }

    /// Returns the exporter's settings, or `None` if tracing is turned off or there is no collector.
    ///
    /// # Errors
    /// Fails if the collector's URL is invalid.
    pub fn exporter(&mut self, configured: ConfiguredEndpoint<'_>) -> Result<Option<ExporterConfig>, InvalidEndpoint> {
        let setting = |value: &str| Variable { name: "--otlp-endpoint".to_owned(), value: value.to_owned() };
        let endpoint = match configured {
            ConfiguredEndpoint::Flag(value) => Some(setting(value)),
            ConfiguredEndpoint::File(value) => self.otlp("ENDPOINT").or_else(|| value.map(setting)),
        };
        let Some(endpoint) = endpoint.filter(|endpoint| !endpoint.value.is_empty() && self.is_enabled()) else {
            return Ok(None);
        };
        let protocol = self.protocol();
        let is_insecure = self.choice(self.otlp("INSECURE"), &["true", "false"]) == Some("true");
        let url = collector_url(&endpoint, protocol, is_insecure).map_err(|expected| InvalidEndpoint {
            message: format!("invalid {}: {expected}", endpoint.name),
            is_from_environment: [ENDPOINT, TRACES_ENDPOINT].contains(&endpoint.name.as_str()),
        })?;
        let timeout = match self.number(self.otlp("TIMEOUT"), 0..=MAX_MILLISECONDS).unwrap_or(10_000) {
            0 => MAX_MILLISECONDS,
            milliseconds => milliseconds,
        };
        Ok(Some(ExporterConfig {
            protocol,
            url,
            headers: self.headers(),
            timeout: Duration::from_millis(timeout.into()),
            gzip: self.choice(self.otlp("COMPRESSION"), &["gzip", "none"]) == Some("gzip"),
            ca_file: self.otlp("CERTIFICATE"),
            certificate_file: self.otlp("CLIENT_CERTIFICATE"),
            key_file: self.otlp("CLIENT_KEY"),
        }))
    }

    /// Returns the resource attributes that the variables set. A later one overrides an earlier one.
    pub fn resource_attributes(&mut self) -> Vec<KeyValue> {
        let mut attributes = self.pairs(self.get("OTEL_RESOURCE_ATTRIBUTES"), |key, value| {
            let key = percent_decode_str(key).decode_utf8().ok()?.into_owned();
            Some(KeyValue::new(key, String::from_utf8(value).ok()?))
        });
        attributes.extend(self.get("OTEL_SERVICE_NAME").map(|name| KeyValue::new("service.name", name.value)));
        attributes
    }

    /// Returns the sampler. The default follows the parent span, and samples every new trace.
    pub fn sampler(&mut self) -> Sampler {
        let names = [
            "always_on",
            "always_off",
            "traceidratio",
            "parentbased_always_on",
            "parentbased_always_off",
            "parentbased_traceidratio",
        ];
        let name = self.choice(self.get("OTEL_TRACES_SAMPLER"), &names).unwrap_or("parentbased_always_on");
        let root = match name.trim_start_matches("parentbased_") {
            "always_off" => Sampler::AlwaysOff,
            "traceidratio" => {
                Sampler::TraceIdRatioBased(self.number(self.get("OTEL_TRACES_SAMPLER_ARG"), 0.0..=1.0).unwrap_or(1.0))
            }
            _ => Sampler::AlwaysOn,
        };
        if name.starts_with("parentbased_") { Sampler::ParentBased(Box::new(root)) } else { root }
    }

    /// Returns the batching settings. The SDK would accept values that exhaust the memory or keep a core busy.
    pub fn batching(&mut self) -> BatchConfig {
        let queue = self.number(self.get("OTEL_BSP_MAX_QUEUE_SIZE"), 1..=MAX_SPANS).unwrap_or(2_048);
        let batch = self.number(self.get("OTEL_BSP_MAX_EXPORT_BATCH_SIZE"), 1..=MAX_SPANS).unwrap_or(512);
        let delay = self.number(self.get("OTEL_BSP_SCHEDULE_DELAY"), 1..=MAX_MILLISECONDS).unwrap_or(5_000);
        BatchConfigBuilder::default()
            .with_max_queue_size(queue as usize)
            .with_max_export_batch_size(batch.min(queue) as usize)
            .with_scheduled_delay(Duration::from_millis(delay.into()))
            .build()
    }

    fn is_enabled(&mut self) -> bool {
        if self.choice(self.get("OTEL_SDK_DISABLED"), &["true", "false"]) == Some("true") {
            return false;
        }
        let Some(list) = self.get("OTEL_TRACES_EXPORTER") else { return true };
        let exporters: Vec<_> = list.value.split(',').map(|name| name.trim().to_ascii_lowercase()).collect();
        if exporters.iter().any(|name| name != "otlp" && name != "none") {
            self.warnings.push(format!("{}: only the exporters otlp and none are supported", list.name));
        }
        exporters.iter().any(|name| name == "otlp") || !exporters.iter().any(|name| name == "none")
    }

    fn protocol(&mut self) -> Protocol {
        match self.choice(self.otlp("PROTOCOL"), &["grpc", "http/protobuf", "http/json"]) {
            Some("http/protobuf") => Protocol::Http,
            Some("http/json") => {
                // A collector serves both encodings at the same URL.
                self.warnings.push("the OTLP protocol http/json is not supported; using http/protobuf".to_owned());
                Protocol::Http
            }
            _ => Protocol::Grpc,
        }
    }

    fn headers(&mut self) -> HeaderMap {
        let pairs = self.pairs(self.otlp("HEADERS"), |key, value| {
            let mut value = HeaderValue::from_bytes(&value).ok()?;
            value.set_sensitive(true);
            Some((key.parse::<HeaderName>().ok()?, value))
        });
        pairs.into_iter().collect()
    }

    fn get(&self, name: &str) -> Option<Variable> {
        self.variables.get(name).map(|value| Variable { name: name.to_owned(), value: value.clone() })
    }

    /// Returns an exporter option. The variable for traces overrides the one for all signals.
    fn otlp(&self, option: &str) -> Option<Variable> {
        self.get(&format!("OTEL_EXPORTER_OTLP_TRACES_{option}"))
            .or_else(|| self.get(&format!("OTEL_EXPORTER_OTLP_{option}")))
    }

    fn choice(&mut self, variable: Option<Variable>, choices: &[&'static str]) -> Option<&'static str> {
        let Variable { name, value } = variable?;
        let choice = choices.iter().copied().find(|choice| choice.eq_ignore_ascii_case(&value));
        if choice.is_none() {
            self.warnings.push(format!("ignoring {name}={value:?}: must be one of {}", choices.join(", ")));
        }
        choice
    }

    fn number<T>(&mut self, variable: Option<Variable>, range: RangeInclusive<T>) -> Option<T>
    where
        T: std::str::FromStr + PartialOrd + std::fmt::Display,
    {
        let Variable { name, value } = variable?;
        let number = value.parse::<T>().ok().filter(|number| range.contains(number));
        if number.is_none() {
            let (min, max) = range.into_inner();
            self.warnings.push(format!("ignoring {name}={value:?}: must be a number from {min} to {max}"));
        }
        number
    }

    /// Parses a list of the form `key=value,key=value`. `convert` gets each key and its percent-decoded value.
    fn pairs<T>(&mut self, variable: Option<Variable>, convert: impl Fn(&str, Vec<u8>) -> Option<T>) -> Vec<T> {
        let Some(Variable { name, value }) = variable else { return Vec::new() };
        let mut pairs = Vec::new();
        for (index, entry) in value.split(',').enumerate().filter(|(_, entry)| !entry.trim().is_empty()) {
            let pair = entry.split_once('=').filter(|(key, _)| !key.trim().is_empty());
            match pair.and_then(|(key, value)| convert(key.trim(), percent_decode_str(value.trim()).collect())) {
                Some(pair) => pairs.push(pair),
                None => self.warnings.push(format!("ignoring entry {} of {name}: not a valid KEY=VALUE", index + 1)),
            }
        }
        pairs
    }
}

/// Returns the URL to send spans to, or what `endpoint` must be.
fn collector_url(endpoint: &Variable, protocol: Protocol, is_insecure: bool) -> Result<Uri, &'static str> {
    const EXPECTED: &str = "must be the http://HOST:PORT or https://HOST:PORT of an OTLP collector";
    let mut uri: Uri = endpoint.value.parse().map_err(|_| EXPECTED)?;
    if protocol == Protocol::Grpc && uri.scheme().is_none() && uri.port().is_some() {
        uri = format!("{}://{uri}", if is_insecure { "http" } else { "https" }).parse().map_err(|_| EXPECTED)?;
    }
    let (Some(scheme @ ("http" | "https")), Some(authority)) = (uri.scheme_str(), uri.authority()) else {
        return Err(EXPECTED);
    };
    if authority.as_str().contains('@') {
        return Err("must not contain credentials; put them in OTEL_EXPORTER_OTLP_HEADERS");
    }
    if authority.host().is_empty() || (authority.as_str() != authority.host() && authority.port().is_none()) {
        return Err(EXPECTED);
    }
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    let path = match protocol {
        Protocol::Grpc if uri.path() != "/" || !query.is_empty() => {
            return Err("a gRPC collector has no path; for OTLP/HTTP, set OTEL_EXPORTER_OTLP_PROTOCOL=http/protobuf");
        }
        Protocol::Http if endpoint.name != TRACES_ENDPOINT => format!("{}/v1/traces", uri.path().trim_end_matches('/')),
        _ => uri.path().to_owned(),
    };
    format!("{scheme}://{authority}{path}{query}").parse().map_err(|_| EXPECTED)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `NAME=VALUE` words. `@` at the start of a name stands for `OTEL_EXPORTER_OTLP_`.
    fn environment(words: &str) -> Environment {
        let pairs = words.split(' ').filter_map(|word| word.split_once('='));
        Environment::new(pairs.map(|(name, value)| (name.replace('@', "OTEL_EXPORTER_OTLP_"), value.to_owned())))
    }

    fn url(words: &str, configured: ConfiguredEndpoint<'_>) -> String {
        match environment(words).exporter(configured) {
            Ok(config) => config.map_or_else(|| "off".to_owned(), |config| config.url.to_string()),
            Err(error) => if error.is_from_environment { "warning" } else { "error" }.to_owned(),
        }
    }

    #[test]
    fn builds_collector_url() {
        for (words, expected) in [
            ("", "off"),
            ("@ENDPOINT=http://a:1", "http://a:1/"),
            ("@ENDPOINT=https://[::1]", "https://[::1]/"),
            ("@ENDPOINT=a:1", "https://a:1/"),
            ("@ENDPOINT=a:1 @INSECURE=TRUE", "http://a:1/"),
            ("@ENDPOINT=https://a:1 @INSECURE=true", "https://a:1/"),
            ("@ENDPOINT=http://a @TRACES_ENDPOINT=http://b", "http://b/"),
            ("@ENDPOINT=http://a @TRACES_ENDPOINT=", "http://a/"),
            ("@ENDPOINT=http://a @PROTOCOL=http/protobuf", "http://a/v1/traces"),
            ("@ENDPOINT=http://a/x/ @PROTOCOL=grpc @TRACES_PROTOCOL=http/json", "http://a/x/v1/traces"),
            ("@TRACES_ENDPOINT=http://a @PROTOCOL=http/protobuf", "http://a/"),
            ("@TRACES_ENDPOINT=http://a/x?y @PROTOCOL=http/protobuf", "http://a/x?y"),
            ("@ENDPOINT=nonsense OTEL_SDK_DISABLED=True", "off"),
            ("@ENDPOINT=http://a OTEL_TRACES_EXPORTER=none", "off"),
            ("@ENDPOINT=http://a OTEL_TRACES_EXPORTER=console,otlp", "http://a/"),
        ] {
            assert_eq!(url(words, ConfiguredEndpoint::File(None)), expected, "{words}");
        }
    }

    #[test]
    fn invalid_url_is_an_error_only_if_it_is_our_own_setting() {
        for invalid in [
            "nonsense",
            "ftp://a:1",
            "http://",
            "http://:1",
            "http://a:99999",
            "http://a:x",
            "http://a:1/v1/traces",
            "http://[::1]:70000",
            "http://user:password@a:1",
        ] {
            assert_eq!(url(&format!("@ENDPOINT={invalid}"), ConfiguredEndpoint::File(None)), "warning", "{invalid}");
            assert_eq!(url("", ConfiguredEndpoint::Flag(invalid)), "error", "{invalid}");
            assert_eq!(url("", ConfiguredEndpoint::File(Some(invalid))), "error", "{invalid}");
        }
    }

    #[test]
    fn flag_overrides_variables_which_override_file() {
        let words = "@TRACES_ENDPOINT=http://variable";
        assert_eq!(url(words, ConfiguredEndpoint::Flag("http://flag")), "http://flag/");
        assert_eq!(url(words, ConfiguredEndpoint::Flag("")), "off");
        assert_eq!(url(words, ConfiguredEndpoint::File(Some("http://file"))), "http://variable/");
    }

    #[test]
    fn invalid_values_are_reported_without_headers_and_ignored() {
        let mut environment = environment(
            "@HEADERS=a=secret%20b==,secret,c=secret%0A,,=secret @TIMEOUT=5s @COMPRESSION=zstd @PROTOCOL=udp \
             OTEL_TRACES_SAMPLER=traceidratio OTEL_TRACES_SAMPLER_ARG=NaN OTEL_BSP_MAX_QUEUE_SIZE=99999999999999",
        );
        let config = environment.exporter(ConfiguredEndpoint::Flag("http://a")).unwrap().unwrap();
        assert_eq!((config.protocol, config.timeout.as_secs(), config.gzip), (Protocol::Grpc, 10, false));
        assert_eq!((config.headers.len(), config.headers["a"].as_bytes()), (1, b"secret b==".as_slice()));
        assert_eq!(format!("{:?}", environment.sampler()), "TraceIdRatioBased(1.0)");
        assert!(format!("{:?}", environment.batching()).contains("max_queue_size: 2048"));
        assert_eq!(environment.warnings.len(), 8, "{:?}", environment.warnings);
        assert!(!format!("{:?} {:?}", environment.warnings, config.headers).contains("secret"));
    }
}
