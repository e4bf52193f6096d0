//! Parses the server-sent events of the API. Their lines end with `\n`, and each event has one `data` line.
//!
//! Source: <https://html.spec.whatwg.org/multipage/server-sent-events.html#event-stream-interpretation>.

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct RawEvent {
    pub(super) name: String,
    pub(super) data: String,
}

/// Divides a stream of bytes into events.
#[derive(Debug, Default)]
pub(super) struct Parser {
    /// The bytes that belong to no complete event yet.
    buffer: Vec<u8>,
    /// The number of bytes at the beginning of the buffer that contain no end of an event.
    searched: usize,
}

impl Parser {
    /// Adds bytes.
    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// The number of bytes that [`Self::next`] has not removed.
    pub(super) fn buffered(&self) -> usize {
        self.buffer.len()
    }

    /// Removes the next complete event. Comments, unknown fields and events without data are ignored.
    pub(super) fn next(&mut self) -> Option<RawEvent> {
        loop {
            let unsearched = &self.buffer[self.searched..];
            let Some(end) = unsearched.windows(2).position(|pair| pair == b"\n\n") else {
                self.searched = self.buffer.len().saturating_sub(1);
                return None;
            };
            let rest = self.buffer.split_off(self.searched + end + 2);
            let block = std::mem::replace(&mut self.buffer, rest);
            self.searched = 0;
            let mut event = RawEvent::default();
            for line in String::from_utf8_lossy(&block).lines() {
                match line
                    .split_once(':')
                    .map(|(field, value)| (field, value.strip_prefix(' ').unwrap_or(value)))
                {
                    Some(("event", value)) => value.clone_into(&mut event.name),
                    Some(("data", value)) => event.data.push_str(value),
                    Some(_) | None => {}
                }
            }
            if !event.data.is_empty() {
                return Some(event);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_found_however_the_stream_is_divided() {
        let stream =
            "event: state\ndata: {\"é\":1}\n\n: comment\n\nevent: changes\ndata:{}\n\nevent: cut\nda"
                .as_bytes();
        let event = |name: &str, data: &str| RawEvent { name: name.into(), data: data.into() };
        for length in 1..stream.len() {
            let mut parser = Parser::default();
            let mut events = Vec::new();
            for part in stream.chunks(length) {
                parser.push(part);
                events.extend(std::iter::from_fn(|| parser.next()));
            }
            assert_eq!(events, [event("state", "{\"é\":1}"), event("changes", "{}")], "{length}");
            assert_eq!(parser.buffered(), "event: cut\nda".len());
        }
    }
}
