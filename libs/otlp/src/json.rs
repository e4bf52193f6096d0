//! Repairs two values that JavaScript writes and `serde_json` refuses. One of them would cost a whole batch.

const REPLACEMENT_CHARACTER: &[u8] = br"\ufffd";
/// The length of an escape such as `\ud83d`.
const ESCAPE_LENGTH: usize = 6;
/// The keys of integers, and those of floating-point numbers in the same place.
const NUMBER_KEYS: [(&str, &str); 2] =
    [(r#""intValue""#, r#""doubleValue""#), (r#""asInt""#, r#""asDouble""#)];

/// Replaces half a surrogate pair, which is left of a string that was cut inside an emoji. An integer that does not fit
/// 64 bits becomes a floating-point number.
pub(crate) fn repair(mut rest: &[u8]) -> Vec<u8> {
    let mut repaired = Vec::with_capacity(rest.len());
    while let Some(first) = rest.first() {
        let (length, replacement) = match first {
            b'\\' => escape(rest),
            b'"' => key_of_large_integer(rest).unwrap_or((1, b"\"")),
            _ => (1, &rest[..1]),
        };
        repaired.extend_from_slice(replacement);
        rest = &rest[length..];
    }
    repaired
}

/// The length of the escape at the start of `text`, and what to write for it.
fn escape(text: &[u8]) -> (usize, &[u8]) {
    let code_unit = |at: usize| {
        let digits = text.get(at..at + ESCAPE_LENGTH)?.strip_prefix(br"\u")?;
        u16::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
    };
    let length = match (code_unit(0), code_unit(ESCAPE_LENGTH)) {
        (Some(0xd800..0xdc00), Some(0xdc00..0xe000)) => 2 * ESCAPE_LENGTH,
        (Some(0xd800..0xe000), _) => return (ESCAPE_LENGTH, REPLACEMENT_CHARACTER),
        _ => text.len().min(2),
    };
    (length, &text[..length])
}

/// The length of the key at the start of `text`, and what to write for it, if its value does not fit it.
fn key_of_large_integer(text: &[u8]) -> Option<(usize, &[u8])> {
    let (key, replacement) = NUMBER_KEYS.iter().find(|(key, _)| text.starts_with(key.as_bytes()))?;
    let value = text[key.len()..].trim_ascii_start().strip_prefix(b":")?.trim_ascii_start();
    let length = value.iter().take_while(|byte| byte.is_ascii_digit() || b"+-.eE".contains(byte)).count();
    let number = str::from_utf8(&value[..length]).ok()?;
    (length > 0 && number.parse::<i64>().is_err()).then_some((key.len(), replacement.as_bytes()))
}

#[cfg(test)]
mod tests {
    use crate::{Message, Signal};

    #[test]
    fn cut_emoji_and_large_integer_are_read_and_other_values_stay() {
        let message = |body| {
            format!(r#"{{"resourceLogs":[{{"scopeLogs":[{{"logRecords":[{{"body":{{{body}}}}}]}}]}}]}}"#)
        };
        for (sent, expected) in [
            (r#""stringValue":"a\ud83d""#, r#""stringValue":"a\ufffd""#),
            (r#""stringValue":"\ude00\ud83d\ud83d\ude00""#, r#""stringValue":"\ufffd\ufffd\ud83d\ude00""#),
            (r#""stringValue":"\\ud83d \"intValue\":1e30""#, r#""stringValue":"\\ud83d \"intValue\":1e30""#),
            (r#""intValue": 10000000000000000000"#, r#""doubleValue":1e19"#),
            (r#""intValue":-1e+21"#, r#""doubleValue":-1e21"#),
            (r#""intValue":-7"#, r#""intValue":-7"#),
            (r#""intValue":"7""#, r#""intValue":7"#),
        ] {
            let read = Message::from_json(Signal::Logs, message(sent).as_bytes()).unwrap();
            assert_eq!(read, Message::Logs(serde_json::from_str(&message(expected)).unwrap()), "{sent}");
        }
    }
}
