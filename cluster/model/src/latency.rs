//! The buckets in which nodes count latencies, for `/metrics` and for live views.

/// The upper bounds of the latency buckets, in seconds. A last bucket has no bound.
pub const LATENCY_BUCKETS: [f64; 14] =
    [0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0];
