//! Manages the host names of apps: verifies their ownership and orders their certificates.
//!
//! One node at a time does this work, under a lease in the cluster store ([`Orderer`]). It looks up DNS records
//! ([`Resolver`]), orders certificates from a CA that supports ACME (RFC 8555), and stores all
//! results in the cluster store. Another node can therefore continue the work, and every edge can answer the
//! CA's challenges.

mod authority;
mod config;
mod dns;
mod http;
mod orderer;
mod renewals;
mod validation_limit;

pub use config::{AcmeConfig, ExternalAccount};
pub use dns::Resolver;
pub use orderer::{Barrier, Orderer};
