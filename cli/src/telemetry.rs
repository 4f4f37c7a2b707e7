//! Sets up logging to standard error, OTLP trace export if a collector is configured, and the recorder for `/metrics`.
//!
//! The standard OpenTelemetry environment variables keep their meaning. An unreachable collector only causes spans to
//! be dropped.

use crate::options::GlobalOptions;
use crate::options::LogFormat;
use anyhow::Context as _;
use fairlead_proto::metric::{Metric, MetricKind};
use fairlead_proto::trace;
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use opentelemetry::KeyValue;
use opentelemetry::trace::TracerProvider as _;
use opentelemetry_otlp::{SpanExporter, WithExportConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{self as trace_sdk, SdkTracerProvider};
use std::io::IsTerminal as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tracing_subscriber::filter::{LevelFilter, filter_fn};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer};

/// Histogram buckets in seconds. They are finer than kube-proxy's at the low end, where Fairlead's latencies are.
const BUCKETS: &[f64] =
    &[0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0];

/// Interval at which buffered histogram samples are aggregated into buckets.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(2);

/// Default log filter of the daemons. It silences openraft's individual steps (the server logs their results), h2's
/// message for each disconnected client, and OpenTelemetry's error for each batch ([`Collector`] logs it once).
pub const DEFAULT_LOG_FILTER: &str = "info,openraft=error,h2=error,opentelemetry=off";

/// Time limit for exporting the remaining spans when a daemon exits.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// The same limit for client commands. It is shorter because a user is waiting.
const CLIENT_FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

/// Logging and tracing settings of a process.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// The log filter to use if `FAIRLEAD_LOG` is unset.
    pub filter: &'static str,
    /// The log format.
    pub format: LogFormat,
    /// URL of the OTLP collector. `None` disables tracing.
    pub otlp_endpoint: Option<String>,
    /// The service name in traces, if `OTEL_SERVICE_NAME` is unset.
    pub service: &'static str,
    /// The instance ID in traces: the name of the member or node.
    pub instance: String,
}

/// Handle of the trace exporter, if any. Call [`Telemetry::shutdown`] before exiting.
pub struct Telemetry(Option<(SdkTracerProvider, Duration)>);

impl Telemetry {
    /// Exports the remaining spans, with a time limit so that an unreachable collector cannot block the exit.
    pub async fn shutdown(self) {
        if let Some((provider, limit)) = self.0 {
            // Flush on another thread, because the exporter's connection may need this one.
            let flushed = tokio::task::spawn_blocking(move || provider.shutdown_with_timeout(limit));
            let _ = tokio::time::timeout(limit, flushed).await;
        }
    }
}

/// A span exporter that logs once when exporting starts to fail and once when it recovers.
#[derive(Debug)]
struct Collector {
    exporter: SpanExporter,
    is_failing: AtomicBool,
}

impl trace_sdk::SpanExporter for Collector {
    async fn export(&self, batch: Vec<trace_sdk::SpanData>) -> OTelSdkResult {
        let result = self.exporter.export(batch).await;
        match &result {
            Err(error) if !self.is_failing.swap(true, Ordering::Relaxed) => {
                tracing::warn!(%error, "failed to export traces; dropping spans until the collector is available");
            }
            Ok(()) if self.is_failing.swap(false, Ordering::Relaxed) => tracing::info!("trace export recovered"),
            _ => {}
        }
        result
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.exporter.shutdown_with_timeout(timeout)
    }

    fn force_flush(&self) -> OTelSdkResult {
        self.exporter.force_flush()
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.exporter.set_resource(resource);
    }
}

/// Starts logging, and tracing if a collector is configured. Tracing needs a Tokio runtime.
///
/// # Errors
/// Fails if the log filter or the collector URL is invalid.
pub fn start(settings: &Settings) -> anyhow::Result<Telemetry> {
    let filter = std::env::var("FAIRLEAD_LOG").unwrap_or_else(|_| settings.filter.to_owned());
    let filter = EnvFilter::try_new(&filter).with_context(|| {
        format!("FAIRLEAD_LOG={filter:?} is not a log filter such as \"info\" or \"fairlead_server=debug\"")
    })?;
    let text = tracing_subscriber::fmt::layer()
        .with_writer(std::io::stderr)
        .with_target(false)
        .with_ansi(std::io::stderr().is_terminal());
    let text = if settings.format == LogFormat::Json { text.json().boxed() } else { text.boxed() };
    // Exclude the exported spans from log lines.
    let no_trace =
        format!("{}=off", trace::TARGET).parse().context("failed to build the log filter for trace spans")?;
    let logging = tracing_subscriber::registry().with(text.with_filter(filter.add_directive(no_trace)));
    let provider = tracer_provider(settings)?;
    // Avoid an `Option` layer: `None` has no filter, which would enable every span of every library.
    let started = match &provider {
        Some(provider) => logging.with(export_layer(provider)).try_init(),
        None => logging.try_init(),
    };
    started.context("logging is already initialized")?;
    Ok(enable_tracing(provider, FLUSH_TIMEOUT))
}

/// Starts tracing for a client command, which does not log. An invalid collector URL causes a warning, not a failure.
pub fn start_for_client(global: &GlobalOptions) -> Telemetry {
    let settings = Settings { service: "fairlead", otlp_endpoint: global.otlp_endpoint.clone(), ..Settings::default() };
    let provider = match tracer_provider(&settings) {
        Ok(provider) => provider,
        Err(error) => {
            eprintln!("Warning: tracing is disabled: {error:#}");
            None
        }
    };
    let Some(provider) = provider else { return Telemetry(None) };
    match tracing_subscriber::registry().with(export_layer(&provider)).try_init() {
        Ok(()) => enable_tracing(Some(provider), CLIENT_FLUSH_TIMEOUT),
        Err(_) => Telemetry(None),
    }
}

fn enable_tracing(provider: Option<SdkTracerProvider>, flush_timeout: Duration) -> Telemetry {
    if provider.is_some() {
        trace::enable();
    }
    Telemetry(provider.map(|provider| (provider, flush_timeout)))
}

fn export_layer<S>(provider: &SdkTracerProvider) -> impl Layer<S> + use<S>
where
    S: tracing::Subscriber + for<'a> LookupSpan<'a> + Send + Sync,
{
    let span_filter = filter_fn(|metadata| metadata.is_span() && metadata.target() == trace::TARGET);
    tracing_opentelemetry::layer()
        .with_tracer(provider.tracer("fairlead"))
        .with_location(false)
        .with_threads(false)
        .with_target(false)
        .with_filter(span_filter.with_max_level_hint(LevelFilter::INFO))
}

/// Builds the tracer provider, or returns `None` if tracing is disabled.
fn tracer_provider(settings: &Settings) -> anyhow::Result<Option<SdkTracerProvider>> {
    let Some(endpoint) = settings.otlp_endpoint.as_deref().filter(|endpoint| !endpoint.is_empty()) else {
        return Ok(None);
    };
    let env_equals = |variable: &str, expected: &str| {
        std::env::var(variable).is_ok_and(|value| value.eq_ignore_ascii_case(expected))
    };
    if env_equals("OTEL_SDK_DISABLED", "true") || env_equals("OTEL_TRACES_EXPORTER", "none") {
        return Ok(None);
    }
    anyhow::ensure!(
        is_collector_url(endpoint),
        "invalid --otlp-endpoint (OTEL_EXPORTER_OTLP_ENDPOINT) {endpoint:?}: must be the http://HOST:PORT of \
             an OTLP/gRPC collector"
    );
    let exporter = SpanExporter::builder().with_tonic().with_endpoint(endpoint).build();
    let exporter = exporter.with_context(|| format!("--otlp-endpoint (OTEL_EXPORTER_OTLP_ENDPOINT) {endpoint:?}"))?;
    let exporter = Collector { exporter, is_failing: AtomicBool::new(false) };
    let mut resource = Resource::builder();
    if std::env::var_os("OTEL_SERVICE_NAME").is_none_or(|name| name.is_empty()) {
        resource = resource.with_service_name(settings.service);
    }
    if !settings.instance.is_empty() {
        resource = resource.with_attribute(KeyValue::new("service.instance.id", settings.instance.clone()));
    }
    resource = resource.with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")));
    Ok(Some(SdkTracerProvider::builder().with_batch_exporter(exporter).with_resource(resource.build()).build()))
}

/// Returns whether `endpoint` has the form `http://HOST[:PORT]`. A gRPC endpoint has no path.
fn is_collector_url(endpoint: &str) -> bool {
    let Ok(uri) = endpoint.parse::<http::Uri>() else { return false };
    let authority = uri.authority().map_or("", |authority| authority.as_str());
    let after_ipv6 = authority.rsplit_once(']').map_or(authority, |(_, rest)| rest);
    let port_is_valid = !after_ipv6.contains(':') || uri.port_u16().is_some();
    uri.scheme_str() == Some("http")
        && !authority.is_empty()
        && port_is_valid
        && uri.path() == "/"
        && uri.query().is_none()
}

/// Installs the global metrics recorder with the metrics in `tables`, and returns a function that renders them in
/// Prometheus format. Needs a Tokio runtime.
///
/// # Errors
/// Fails if a recorder is already installed.
pub fn install_metrics(tables: &[&[Metric]]) -> anyhow::Result<Arc<dyn Fn() -> String + Send + Sync>> {
    let handle = install_recorder(tables)?;
    Ok(Arc::new(move || handle.render()))
}

fn install_recorder(tables: &[&[Metric]]) -> anyhow::Result<PrometheusHandle> {
    let handle = PrometheusBuilder::new()
        .set_buckets_for_metric(Matcher::Suffix("_seconds".to_owned()), BUCKETS)?
        .install_recorder()?;
    for Metric { name, kind, help, labelled } in tables.iter().copied().flatten().copied() {
        match kind {
            MetricKind::Counter => {
                metrics::describe_counter!(name, help);
                // Export an initial 0, so that the first increment shows up as an increase.
                if !labelled {
                    metrics::counter!(name).increment(0);
                }
            }
            MetricKind::Gauge => metrics::describe_gauge!(name, help),
            MetricKind::Histogram => metrics::describe_histogram!(name, help),
        }
    }
    tokio::spawn(run_recorder_upkeep(handle.clone()));
    Ok(handle)
}

/// Periodically aggregates histogram samples. Otherwise they accumulate without bound if `/metrics` is never scraped.
async fn run_recorder_upkeep(recorder: PrometheusHandle) {
    loop {
        tokio::time::sleep(UPKEEP_INTERVAL).await;
        recorder.run_upkeep();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validates_collector_url() {
        for valid in ["http://127.0.0.1:4317", "http://collector", "http://[::1]:4317/", "http://[::1]"] {
            assert!(is_collector_url(valid), "{valid}");
        }
        for invalid in [
            "nonsense",
            "https://a:1",
            "http://",
            "http://a:99999",
            "http://a:x",
            "http://a:1/v1/traces",
            "http://[::1]:70000",
        ] {
            assert!(!is_collector_url(invalid), "{invalid}");
        }
    }

    #[tokio::test]
    async fn aggregates_histogram_samples_without_scrapes() {
        let recorder = install_recorder(&[]).unwrap();
        metrics::histogram!("fairlead_storage_commit_seconds").record(0.125);
        // Inspect the debug output, because rendering would aggregate the samples.
        let is_aggregated = || format!("{recorder:?}").contains("sum: 0.125");
        assert!(!is_aggregated());
        tokio::task::yield_now().await;
        tokio::time::sleep(UPKEEP_INTERVAL).await;
        tokio::time::sleep(UPKEEP_INTERVAL / 10).await;
        assert!(is_aggregated());
    }
}
