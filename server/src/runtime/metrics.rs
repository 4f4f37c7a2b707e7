//! Support for recording and rendering metrics. `crate::metrics` lists them.

use std::sync::Arc;

/// Caches a metric handle in a static, so that hot paths (each write, event or delta) look it up only once.
macro_rules! cached_metric {
    ($kind:ident = $lookup:expr) => {{
        static HANDLE: std::sync::LazyLock<::metrics::$kind> = std::sync::LazyLock::new(|| $lookup);
        &*HANDLE
    }};
}

pub(crate) use cached_metric;

/// Renders the process's metrics in Prometheus' text format.
pub type RenderMetrics = Arc<dyn Fn() -> String + Send + Sync>;
