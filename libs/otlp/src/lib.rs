//! The OpenTelemetry protocol (OTLP) as nodes and testbeds receive it: over gRPC, and over HTTP as Protobuf or JSON.
//!
//! Senders are not trusted. A message is bounded before it is decoded, which the generated servers can't do.

mod call;
mod fields;
mod json;
mod message;

pub use call::{Call, Limits, Refusal};
pub use message::{Message, Signal};
pub use opentelemetry_proto::tonic as proto;
