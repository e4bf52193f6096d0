//! Bounds the memory of a message before it is decoded. Two bytes of Protobuf or three of JSON can stand for a span of
//! 300 bytes, so the length of a message is no such bound.

use crate::message::Signal;

/// As deep as `prost` decodes.
const MAX_DEPTH: usize = 100;
/// A number or a string in JSON takes about an eighth of the memory of an object.
const SCALARS_PER_FIELD: usize = 8;
/// The bytes of a string that take as much memory as one such number.
const BYTES_PER_SCALAR: usize = 32;
/// The depth in JSON of the value of an event's attribute, which is the deepest of a message without nested values.
const USUAL_JSON_DEPTH: usize = 12;
/// The levels of JSON between a value and one that is nested in it.
const LEVELS_PER_VALUE: usize = 4;

/// Why a Protobuf message is not decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unfit {
    TooManyFields,
    /// A field is invalid, or longer than its message. `prost` would notice that only after it has decoded the field.
    Malformed,
}

/// The messages of OTLP, as far as they differ in the fields that are messages themselves.
#[derive(Debug, Clone, Copy)]
enum Kind {
    Request,
    OfResource,
    Resource,
    OfScope,
    Span,
    LogRecord,
    Metric,
    /// With the number of its field in the metric.
    Points(u64),
    Point(u64),
    /// With the number of the field of its attributes, which are its only messages.
    Attributed(u64),
    KeyValue,
    Value,
    Values,
    Leaf,
}

impl Kind {
    /// The kind of a field, if it is a message (<https://github.com/open-telemetry/opentelemetry-proto>).
    fn of_field(self, number: u64, signal: Signal) -> Option<Self> {
        Some(match (self, number) {
            (Self::Request, 1) => Self::OfResource,
            (Self::OfResource, 1) => Self::Resource,
            (Self::OfResource, 2) => Self::OfScope,
            (Self::OfScope, 2) => match signal {
                Signal::Traces => Self::Span,
                Signal::Logs => Self::LogRecord,
                Signal::Metrics => Self::Metric,
            },
            (Self::OfScope, 1) | (Self::Span, 11) => Self::Attributed(3),
            (Self::Span, 13) => Self::Attributed(4),
            (Self::Metric, 5 | 7 | 9 | 10 | 11) => Self::Points(number),
            (Self::Points(data), 1) => Self::Point(data),
            (Self::Point(5 | 7), 5) | (Self::Point(9), 8) | (Self::Point(10), 11) => Self::Attributed(7),
            (Self::Resource | Self::Point(10), 1)
            | (Self::Span | Self::Point(9), 9)
            | (Self::LogRecord, 6)
            | (Self::Metric, 12)
            | (Self::Point(5 | 7 | 11), 7) => Self::KeyValue,
            (Self::Attributed(attributes), _) if number == attributes => Self::KeyValue,
            (Self::KeyValue, 2) | (Self::LogRecord, 5) | (Self::Values, 1) => Self::Value,
            (Self::Value, 5) => Self::Values,
            (Self::Value, 6) => Self::Attributed(1),
            (Self::Resource, 3) | (Self::Span, 15) | (Self::Point(10), 8 | 9) | (Self::Point(11), 6) => {
                Self::Leaf
            }
            _ => return None,
        })
    }
}

/// Checks that a request is well-formed, and has at most `limit` fields with a length, at any depth.
pub(crate) fn check_protobuf(signal: Signal, request: &[u8], limit: usize) -> Result<(), Unfit> {
    let mut count = 0;
    let mut open = vec![(Kind::Request, request)];
    while let Some((kind, rest)) = open.last_mut() {
        if rest.is_empty() {
            open.pop();
            continue;
        }
        let Field { number, content: Some(content) } = next_field(rest).ok_or(Unfit::Malformed)? else {
            continue;
        };
        count += 1;
        if count > limit {
            return Err(Unfit::TooManyFields);
        }
        if let Some(nested) = kind.of_field(number, signal) {
            open.push((nested, content));
        }
        if open.len() > MAX_DEPTH + 1 {
            return Err(Unfit::Malformed);
        }
    }
    Ok(())
}

/// Takes the first field of a request, which is a request itself, with one resource. `None` if it is invalid.
pub(crate) fn split_off_resource<'a>(request: &mut &'a [u8]) -> Option<&'a [u8]> {
    let whole = *request;
    next_field(request)?;
    Some(&whole[..whole.len() - request.len()])
}

/// Whether JSON may take more memory than `limit` fields. Serde reads a struct from an array too, and copies the value
/// of an attribute once for each value that it is nested in.
pub(crate) fn json_exceeds(mut message: &[u8], limit: usize) -> bool {
    let mut scalars: usize = 0;
    let mut depth: usize = 0;
    let mut is_after_container = false;
    while let Some(byte) = message.split_off_first() {
        let further_copies = depth.saturating_sub(USUAL_JSON_DEPTH) / LEVELS_PER_VALUE;
        match byte {
            b'{' | b'[' => {
                depth += 1;
                scalars += SCALARS_PER_FIELD * (1 + further_copies);
            }
            b'}' | b']' => depth = depth.saturating_sub(1),
            b',' if !is_after_container => scalars += 1 + further_copies,
            b'"' => scalars += skip_string(&mut message) / BYTES_PER_SCALAR * further_copies,
            _ => {}
        }
        is_after_container = matches!(byte, b'}' | b']');
        if scalars / SCALARS_PER_FIELD > limit {
            return true;
        }
    }
    false
}

/// Takes the rest of a string, with its closing quote. Returns its length.
fn skip_string(bytes: &mut &[u8]) -> usize {
    let before = bytes.len();
    loop {
        match bytes.split_off_first() {
            Some(b'\\') => _ = bytes.split_off_first(),
            Some(b'"') | None => return before - bytes.len(),
            Some(_) => {}
        }
    }
}

struct Field<'a> {
    number: u64,
    /// `None` for a number.
    content: Option<&'a [u8]>,
}

/// Takes one field (<https://protobuf.dev/programming-guides/encoding/>). `None` for invalid bytes, and for a group,
/// which OTLP's version of Protobuf does not have.
fn next_field<'a>(bytes: &mut &'a [u8]) -> Option<Field<'a>> {
    let key = varint(bytes)?;
    let mut content = None;
    match key & 7 {
        0 => _ = varint(bytes)?,
        1 => _ = bytes.split_off(..8)?,
        2 => {
            let length = usize::try_from(varint(bytes)?).ok()?;
            content = Some(bytes.split_off(..length)?);
        }
        5 => _ = bytes.split_off(..4)?,
        _ => return None,
    }
    Some(Field { number: key >> 3, content })
}

fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let byte = *bytes.split_off_first()?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Message;

    /// Fields with these numbers, each within the one before.
    fn nested(numbers: &[u8], innermost: &[u8]) -> Vec<u8> {
        let wrap =
            |content: Vec<u8>, number: &u8| [vec![number << 3 | 2, content.len() as u8], content].concat();
        numbers.iter().rev().fold(innermost.to_vec(), wrap)
    }

    #[test]
    fn fields_are_counted_at_every_depth_but_not_in_strings() {
        let check = |message: &[u8], limit| check_protobuf(Signal::Traces, message, limit);
        let spans = nested(&[1, 2], &[0x12, 0].repeat(10));
        assert_eq!([check(&spans, 12), check(&spans, 11)], [Ok(()), Err(Unfit::TooManyFields)]);
        let name = nested(&[1, 2, 2, 5], &[0x12, 0].repeat(10));
        assert_eq!(check(&name, 4), Ok(()));
    }

    #[test]
    fn field_that_is_longer_than_its_message_is_refused() {
        let message = [&[0x0a, 2, 0x12, 20][..], &[0x12, 0].repeat(10)].concat();
        assert_eq!(check_protobuf(Signal::Traces, &message, 100), Err(Unfit::Malformed));
    }

    /// Fails when a newer version of the protocol has a further message.
    #[test]
    fn every_field_that_the_decoder_takes_for_a_message_is_known_as_one() {
        // A field with the number 0: no message, but a valid string and valid packed numbers.
        const NO_MESSAGE: [u8; 8] = [0; 8];
        for signal in Signal::ALL {
            let mut paths = vec![(Kind::Request, Vec::new())];
            while let Some((kind, path)) = paths.pop() {
                for number in 1..=15 {
                    let path = [&path[..], &[number]].concat();
                    let is_message = Message::decode(signal, &nested(&path, &[])).is_ok()
                        && Message::decode(signal, &nested(&path, &NO_MESSAGE)).is_err();
                    let known = kind.of_field(number.into(), signal);
                    assert_eq!(known.is_some(), is_message, "{signal:?} {path:?}");
                    if let Some(known) = known
                        && path.len() < 12
                    {
                        paths.push((known, path));
                    }
                }
            }
        }
    }

    #[test]
    fn json_is_counted_however_it_writes_its_values() {
        let list = |item: &str, count| format!("[{}]", vec![item; count].join(","));
        let deep = |content: String| "[".repeat(40) + &content + &"]".repeat(40);
        for (message, exceeds) in [
            (list("{}", 999), false),
            (list("{}", 1_000), true),
            (list("[]", 1_000), true),
            (list("0", 7_000), false),
            (list("0", 9_000), true),
            (list(r#""\"{[,""#, 1_000), false),
            (list(r#""\\",{}"#, 1_000), true),
            (deep(list("{}", 200)), true),
            (list(&format!("{:?}", "a".repeat(50_000)), 1), false),
            (deep(format!("{:?}", "a".repeat(50_000))), true),
        ] {
            assert_eq!(json_exceeds(message.as_bytes(), 1_000), exceeds, "{message:.60}");
        }
    }
}
