//! Bounds the memory of a decoded message. Two bytes of Protobuf can stand for a span of 300 bytes, so the length of a
//! message is no such bound.

/// As deep as `prost` decodes.
const MAX_DEPTH: usize = 100;

/// Whether a Protobuf message may have more than `limit` fields with a length, at any depth. Without the schema, a string
/// that looks like a message counts as one.
pub(crate) fn protobuf_exceeds(message: &[u8], limit: usize) -> bool {
    let mut count = 0;
    let mut open = vec![message];
    while let Some(rest) = open.last_mut() {
        match next_field(rest) {
            None => drop(open.pop()),
            Some(Field::Other) => {}
            Some(Field::Nested(content)) => {
                count += 1;
                if count > limit {
                    return true;
                }
                if open.len() <= MAX_DEPTH {
                    open.push(content);
                }
            }
        }
    }
    false
}

/// The same for the objects of JSON.
pub(crate) fn json_exceeds(message: &[u8], limit: usize) -> bool {
    message.iter().filter(|byte| **byte == b'{').count() > limit
}

enum Field<'a> {
    Nested(&'a [u8]),
    Other,
}

/// Takes one field (<https://protobuf.dev/programming-guides/encoding/>). `None` at the end, and for invalid bytes.
fn next_field<'a>(bytes: &mut &'a [u8]) -> Option<Field<'a>> {
    let length = match varint(bytes)? & 7 {
        0 => return varint(bytes).map(|_| Field::Other),
        1 => 8,
        2 => {
            let length = usize::try_from(varint(bytes)?).ok()?;
            return bytes.split_off(..length).map(Field::Nested);
        }
        // The start and the end of a group. A decoder skips groups, and goes on behind them.
        3 | 4 => 0,
        5 => 4,
        _ => return None,
    };
    bytes.split_off(..length).map(|_| Field::Other)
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

    #[test]
    fn fields_are_counted_at_every_depth_and_behind_groups() {
        let nested = [&[0x0a, 20][..], &[0x12, 0].repeat(10)].concat();
        for prefix in [&[][..], &[0x7b, 0x7c], &[0x78, 0x96, 0x01]] {
            let message = [prefix, &nested].concat();
            assert!(protobuf_exceeds(&message, 10) && !protobuf_exceeds(&message, 11), "{prefix:?}");
        }
        assert!(!protobuf_exceeds(&[0x0a, 0xff, 0xff, 0xff, 0xff, 0x0f], 0));
    }
}
