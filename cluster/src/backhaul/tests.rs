mod authentication;
mod faults;
mod full_links;
mod relay;
mod setup;
mod stream_limits;
mod streams;
