//! `fly-replay`: a response in which an app instructs the proxy to send the request to another target.
//!
//! An instruction is either a response header ([`header`]), regardless of the status, or a response body
//! ([`json`]), which supports more fields. If a field occurs twice, the last value counts. [`resolve()`]
//! determines the target of an instruction.
//!
//! Source: `networking/dynamic-request-routing` of `superfly/docs`; `docs/guides/replay.md` describes the behaviour.

pub mod cache;
pub mod client_selection;
pub mod fallback;
pub mod header;
mod instruction;
pub mod json;
pub mod resolve;
mod value;

pub use header::parse;
use http::header::HeaderValue;
pub use instruction::{
    Fallback, Form, HEADER, JSON_TYPE, JsonCacheFields, MAX_INSTRUCTION, MAX_REPLAYS, RESPONSE_HEADERS,
    Replay, ReplayError, Transform,
};
pub use resolve::{ReplayRefusal, Target, resolve};
use skein_model::id::MachineId;
use skein_model::region::{RegionCode, Regions};

/// Parses an instruction of the given form.
///
/// # Errors
/// [`ReplayError`]. The function never panics, and allocates at most a small multiple of the input.
pub fn read(form: Form, instruction: &[u8], regions: &Regions) -> Result<Replay, ReplayError> {
    match form {
        Form::Header => header::parse(instruction, regions),
        Form::Json => json::parse(instruction, regions),
    }
}

/// Whether a response's `Content-Type` marks the body as an instruction. Parameters are ignored.
pub fn is_instruction_type(content_type: &HeaderValue) -> bool {
    let essence = content_type.as_bytes().split(|byte| *byte == b';').next().unwrap_or_default();
    essence.trim_ascii().eq_ignore_ascii_case(JSON_TYPE.as_bytes())
}

/// The value of `fly-replay-src`. Fields are separated by `;` without spaces, since fly-ruby parses them like
/// this; `t` is in microseconds since the Unix epoch. `state` comes last, so that text from the app cannot
/// precede the fields of the proxy.
pub fn src_header(source: MachineId, region: RegionCode, unix_us: u64, state: Option<&str>) -> String {
    let mut value = format!("instance={source};region={region};t={unix_us}");
    if let Some(state) = state {
        value.push_str(";state=");
        value.push_str(state);
    }
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_header_has_the_format_that_fly_ruby_parses() {
        let id = "0123456789abcd".parse().unwrap();
        let value = src_header(id, "iad".parse().unwrap(), 42, Some("captured_write"));
        assert_eq!(value, "instance=0123456789abcd;region=iad;t=42;state=captured_write");
        assert_eq!(
            src_header(id, "iad".parse().unwrap(), 42, None),
            "instance=0123456789abcd;region=iad;t=42"
        );
    }

    #[test]
    fn content_type_of_an_instruction_may_have_parameters() {
        let is_instruction = |text: &'static str| is_instruction_type(&HeaderValue::from_static(text));
        for valid in [
            JSON_TYPE,
            "Application/VND.fly.replay+JSON",
            "application/vnd.fly.replay+json; charset=utf-8",
            "application/vnd.fly.replay+json ;charset=utf-8",
        ] {
            assert!(is_instruction(valid), "{valid}");
        }
        for invalid in [
            "application/json",
            "application/vnd.fly.replay",
            "text/plain; application/vnd.fly.replay+json",
            "",
        ] {
            assert!(!is_instruction(invalid), "{invalid}");
        }
    }
}
