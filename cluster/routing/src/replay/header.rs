//! The header form of a replay instruction.
//!
//! Fields are separated by `;`, or by `,`, which some existing clients send. A part without `=` after a `,`
//! continues the list before it, as in `region=iad,lhr`. Field names are case-insensitive, unknown fields are
//! ignored, and the last value of a repeated field is used.

use skein_model::region::Regions;

use super::{MAX_INSTRUCTION, Replay, ReplayError, value};

/// Parses an instruction.
///
/// # Errors
/// [`ReplayError`]. The function never panics, and allocates at most a small multiple of the input.
pub fn parse(bytes: &[u8], regions: &Regions) -> Result<Replay, ReplayError> {
    if bytes.len() > MAX_INSTRUCTION {
        return Err(ReplayError::TooLong(bytes.len()));
    }
    let text = std::str::from_utf8(bytes).ok().filter(|t| t.is_ascii()).ok_or(ReplayError::NotText)?;
    let mut replay = Replay::default();
    // The field that a part without `=` continues, as in `region=iad,lhr` and `state=a,b`.
    let mut current = Field::Other;
    for (separator, part) in split(text) {
        let (name, value) = match part.split_once('=') {
            Some((name, value)) => (Some(name.trim()), unquote(value.trim())),
            None => (None, unquote(part.trim())),
        };
        match name {
            Some(name) => {
                current = Field::named(name);
                current.set(&mut replay, value)?;
            }
            None if separator == ',' => match (current, replay.state.as_mut()) {
                (Field::Region, _) if !value.is_empty() => replay.regions.push(value.to_owned()),
                (Field::State, Some(state)) => {
                    state.push(',');
                    state.push_str(&value::state(value)?);
                }
                _ => {}
            },
            None => current = Field::Other,
        }
    }
    value::validate(replay, regions)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Field {
    Region,
    Instance,
    PreferInstance,
    App,
    State,
    Elsewhere,
    Timeout,
    Fallback,
    Other,
}

impl Field {
    fn named(name: &str) -> Self {
        [
            ("region", Self::Region),
            ("instance", Self::Instance),
            ("prefer_instance", Self::PreferInstance),
            ("app", Self::App),
            ("state", Self::State),
            ("elsewhere", Self::Elsewhere),
            ("timeout", Self::Timeout),
            ("fallback", Self::Fallback),
        ]
        .into_iter()
        .find(|(known, _)| name.eq_ignore_ascii_case(known))
        .map_or(Self::Other, |(_, field)| field)
    }

    /// Parses the value and stores it in `replay`.
    fn set(self, replay: &mut Replay, text: &str) -> Result<(), ReplayError> {
        match self {
            Self::Region => replay.regions = value::regions(text)?,
            Self::Instance => replay.instance = Some(value::instance("instance", text)?),
            Self::PreferInstance => replay.prefer_instance = Some(value::instance("prefer_instance", text)?),
            Self::App => replay.app = Some(value::app(text)?),
            Self::State => replay.state = Some(value::state(text)?),
            Self::Elsewhere => {
                replay.elsewhere = match text {
                    "true" => true,
                    "false" => false,
                    other => return Err(value::invalid("elsewhere", other, "true or false")),
                }
            }
            Self::Timeout => replay.timeout = Some(value::timeout(text)?),
            Self::Fallback => replay.fallback = Some(value::fallback(text)?),
            Self::Other => {}
        }
        Ok(())
    }
}

/// Splits at `;` and `,` outside of double quotes. Each part comes with the separator before it.
fn split(text: &str) -> impl Iterator<Item = (char, &str)> {
    let mut rest = Some((';', text));
    std::iter::from_fn(move || {
        let (separator, text) = rest.take()?;
        let mut quoted = false;
        let end = text.find(|c: char| {
            quoted ^= c == '"';
            !quoted && (c == ';' || c == ',')
        });
        match end {
            Some(end) => {
                let next = text[end..].chars().next().unwrap_or(';');
                rest = Some((next, &text[end + 1..]));
                Some((separator, &text[..end]))
            }
            None => Some((separator, text)),
        }
    })
}

fn unquote(value: &str) -> &str {
    value.strip_prefix('"').and_then(|v| v.strip_suffix('"')).unwrap_or(value)
}

#[cfg(test)]
mod tests;
