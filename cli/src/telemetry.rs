//! Sets up logging to standard error, OTLP trace export if a collector is configured, and the recorder for `/metrics`.
//!
//! The standard OpenTelemetry environment variables keep their meaning. They are often set for a whole host, so an
//! invalid one never stops a daemon. An unreachable collector only causes spans to be dropped.

mod connector;
mod escaping;
mod exporter;
mod log_queue;
mod otlp_config;
mod process;

pub use log_queue::finish_log;

use crate::options::GlobalOptions;
use crate::options::LogFormat;
use crate::telemetry::escaping::{EscapedFields, EscapedStderr};
use crate::telemetry::exporter::Exporter;
use crate::telemetry::log_queue::QueuedStderr;
use crate::telemetry::otlp_config::{ConfiguredEndpoint, Environment};
use anyhow::Context as _;
use fairlead_proto::metric::{Metric, MetricKind};
use fairlead_proto::trace;
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use opentelemetry::KeyValue;
use opentelemetry::trace::TracerProvider as _;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::resource::TelemetryResourceDetector;
use opentelemetry_sdk::trace::{BatchSpanProcessor, SdkTracerProvider};
use std::io::IsTerminal as _;
use std::sync::Arc;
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
/// message for each disconnected client, and OpenTelemetry's error for each batch ([`Exporter`] logs it once).
pub const DEFAULT_LOG_FILTER: &str = "info,openraft=error,h2=error,opentelemetry=off";

/// Time limit for exporting the remaining spans when a daemon exits.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// The same limit for client commands. It is shorter because a user is waiting.
const CLIENT_FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

/// How often a daemon sends a batch of spans again after a transient failure. Client commands do not retry.
const EXPORT_RETRIES: u32 = 3;

/// Logging and tracing settings of a process.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// The log filter to use if `FAIRLEAD_LOG` is unset.
    pub filter: &'static str,
    /// The log format.
    pub format: LogFormat,
    /// URL of the OTLP collector, from `--otlp-endpoint`, its variable or the configuration file.
    pub otlp_endpoint: Option<String>,
    /// The service name in traces, unless the environment sets one.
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

/// Starts logging, and tracing if a collector is configured. Tracing needs a Tokio runtime.
///
/// # Errors
/// Fails if the log filter is invalid, or the collector URL of the flag or the configuration file.
pub fn start(settings: &Settings) -> anyhow::Result<Telemetry> {
    let filter = std::env::var("FAIRLEAD_LOG").unwrap_or_else(|_| settings.filter.to_owned());
    let filter = EnvFilter::try_new(&filter).with_context(|| {
        format!("FAIRLEAD_LOG={filter:?} is not a log filter such as \"info\" or \"fairlead_server=debug\"")
    })?;
    log_queue::start().context("failed to start the thread that writes the log")?;
    let text = tracing_subscriber::fmt::layer().with_target(false).with_ansi(std::io::stderr().is_terminal());
    let text = match settings.format {
        LogFormat::Json => text.json().with_writer(|| EscapedStderr).boxed(),
        LogFormat::Text => text.fmt_fields(EscapedFields).with_writer(|| QueuedStderr).boxed(),
    };
    // Exclude the exported spans from log lines.
    let no_trace =
        format!("{}=off", trace::TARGET).parse().context("failed to build the log filter for trace spans")?;
    let logging = tracing_subscriber::registry().with(text.with_filter(filter.add_directive(no_trace)));
    let (provider, warnings) = tracer_provider(settings, EXPORT_RETRIES)?;
    // Avoid an `Option` layer: `None` has no filter, which would enable every span of every library.
    let started = match &provider {
        Some(provider) => logging.with(export_layer(provider)).try_init(),
        None => logging.try_init(),
    };
    started.context("logging is already initialized")?;
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    Ok(enable_tracing(provider, FLUSH_TIMEOUT))
}

/// Starts tracing for a client command, which does not log. An invalid setting causes a warning, not a failure.
pub fn start_for_client(global: &GlobalOptions) -> Telemetry {
    let settings = Settings { service: "fairlead", otlp_endpoint: global.otlp_endpoint.clone(), ..Settings::default() };
    let (provider, warnings) =
        tracer_provider(&settings, 0).unwrap_or_else(|error| (None, vec![tracing_disabled(&error)]));
    for warning in warnings {
        eprintln!("Warning: {warning}");
    }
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

/// Returns the tracer provider, unless tracing is disabled, and a warning for each unusable variable.
fn tracer_provider(settings: &Settings, retries: u32) -> anyhow::Result<(Option<SdkTracerProvider>, Vec<String>)> {
    let lossy = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
    let mut environment = Environment::new(std::env::vars_os().map(|(name, value)| (lossy(name), lossy(value))));
    // The setting does not say where it came from, but only the flag overrides the variable for traces.
    let has_flag = std::env::args_os().map(lossy).any(|arg| arg.split('=').next() == Some("--otlp-endpoint"));
    let configured = match settings.otlp_endpoint.as_deref() {
        Some(endpoint) if has_flag => ConfiguredEndpoint::Flag(endpoint),
        endpoint => ConfiguredEndpoint::File(endpoint),
    };
    let exporter = match environment.exporter(configured) {
        Ok(None) => return Ok((None, environment.warnings)),
        Ok(Some(config)) => Exporter::new(config, retries),
        Err(invalid) if invalid.is_from_environment => Err(anyhow::Error::msg(invalid.message)),
        Err(invalid) => anyhow::bail!(invalid.message),
    };
    let provider = match exporter {
        Ok(exporter) => SdkTracerProvider::builder()
            .with_span_processor(
                BatchSpanProcessor::builder(exporter).with_batch_config(environment.batching()).build(),
            )
            .with_sampler(environment.sampler())
            .with_resource(resource(settings, &mut environment))
            .build(),
        Err(error) => {
            environment.warnings.push(tracing_disabled(&error));
            return Ok((None, environment.warnings));
        }
    };
    Ok((Some(provider), environment.warnings))
}

fn tracing_disabled(error: &anyhow::Error) -> String {
    format!("tracing is disabled: {error:#}")
}

/// Describes this process in traces. The environment overrides the defaults.
fn resource(settings: &Settings, environment: &mut Environment) -> Resource {
    let instance = KeyValue::new("service.instance.id", settings.instance.clone());
    Resource::builder_empty()
        .with_detector(Box::new(TelemetryResourceDetector))
        .with_service_name(settings.service)
        .with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")))
        .with_attributes((!settings.instance.is_empty()).then_some(instance))
        .with_attributes(environment.resource_attributes())
        .build()
}

/// Installs the global metrics recorder with the metrics in `tables`, and returns a function that renders them in
/// Prometheus format. Needs a Tokio runtime.
///
/// # Errors
/// Fails if a recorder is already installed.
pub fn install_metrics(tables: &[&[Metric]]) -> anyhow::Result<Arc<dyn Fn() -> String + Send + Sync>> {
    let handle = install_recorder(tables)?;
    let started_at = std::time::SystemTime::now();
    Ok(Arc::new(move || handle.render() + &process::render(started_at)))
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
