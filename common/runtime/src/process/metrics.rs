//! Prometheus metrics: the [`metrics!`](crate::metrics!) table in which both programs declare them, and their setters.

use prometheus::{
    IntCounter, IntCounterVec, IntGaugeVec, Registry, TextEncoder, core::Collector,
    proto::MetricFamily,
};

/// Declares a struct of metrics, each with its name, help text and labels. Its `new` registers them.
#[macro_export]
macro_rules! metrics {
    ($(#[$about:meta])* $vis:vis struct $part:ident {
        $($field:ident: $kind:ident($name:literal, $help:literal $(, $labels:tt)?),)*
    }) => {
        $(#[$about])*
        #[derive(Debug)]
        $vis struct $part { $(#[doc = $help] $vis $field: ::prometheus::$kind,)* }

        impl $part {
            fn new(registry: &::prometheus::Registry) -> Self {
                use $crate::process::metrics::registered;
                Self { $($field: registered(registry, $crate::metrics!($kind $name $help $($labels)?)),)* }
            }
        }
    };
    ($kind:ident $name:literal $help:literal) => {
        ::prometheus::$kind::new($name, $help)
    };
    ($kind:ident $name:literal $help:literal $labels:tt) => {
        ::prometheus::$kind::new(::prometheus::Opts::new($name, $help), &$labels)
    };
}

/// Creates a registry with the CPU time, memory and descriptors of this process.
pub fn registry() -> Registry {
    let registry = Registry::new();
    #[cfg(target_os = "linux")]
    registry
        .register(Box::new(
            prometheus::process_collector::ProcessCollector::for_self(),
        ))
        .expect("the registry is empty");
    registry
}

/// Registers a new metric, and returns it.
///
/// # Panics
///
/// Panics if its name is invalid or taken, a mistake that any test finds.
pub fn registered<M: Collector + Clone + 'static>(
    registry: &Registry,
    metric: prometheus::Result<M>,
) -> M {
    let metric = metric.expect("a valid name");
    let registering = registry.register(Box::new(metric.clone()));
    registering.expect("names are unique");
    metric
}

/// Returns metrics in the Prometheus text format.
pub fn text(families: &[MetricFamily]) -> String {
    let mut text = String::new();
    // Encoding into memory fails only for a family without metrics, which a registry leaves out.
    let _ = TextEncoder::new().encode_utf8(families, &mut text);
    text
}

/// Adds one to the counter with these labels.
pub fn count(counters: &IntCounterVec, labels: &[&str]) {
    counters.with_label_values(labels).inc();
}

/// Sets the gauge with these labels.
pub fn set(gauges: &IntGaugeVec, labels: &[&str], value: impl TryInto<i64>) {
    gauges.with_label_values(labels).set(as_i64(value));
}

/// Converts `value` to the integer type of a gauge.
pub fn as_i64(value: impl TryInto<i64>) -> i64 {
    value.try_into().unwrap_or(i64::MAX)
}

/// Raises a counter to a total that is maintained elsewhere.
pub fn raise(counter: &IntCounter, total: u64) {
    counter.inc_by(total.saturating_sub(counter.get()));
}

/// Raises the counters of a family with one label to the given totals, by label value.
pub fn raise_all(counters: &IntCounterVec, totals: &[(&str, u64)]) {
    for (label, total) in totals {
        raise(&counters.with_label_values(&[label]), *total);
    }
}
