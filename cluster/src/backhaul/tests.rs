mod authentication;
mod faults;
mod full_links;
mod relay;
mod setup;
mod streams;
