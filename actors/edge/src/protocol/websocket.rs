//! Finds the boundaries of WebSocket frames (RFC 6455 section 5.2).
//!
//! The proxy forwards a WebSocket's bytes unchanged. It follows the frame headers only to insert a close
//! frame between two frames when the Machine or the node shuts down. Arbitrary bytes are accepted: the two
//! ends detect protocol errors themselves.

/// The close code for a service that restarts (IANA registry of RFC 6455 section 7.4).
pub const SERVICE_RESTART: u16 = 1012;
/// The close code for an endpoint that goes away (RFC 6455 section 7.4.1).
pub const GOING_AWAY: u16 = 1001;

/// The longest frame header, in bytes.
const MAX_HEADER: usize = 14;
/// The opcode of a close frame.
const CLOSE: u8 = 8;

/// The position in the frames of one direction.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FrameTracker {
    /// The bytes of the current header. Empty between two frames.
    header: [u8; MAX_HEADER],
    header_len: usize,
    /// Number of remaining payload bytes, after the header is complete.
    payload: Option<u64>,
    closed: bool,
}

impl FrameTracker {
    /// Whether the consumed bytes end with a complete frame.
    pub fn is_between_frames(&self) -> bool {
        self.header_len == 0
    }

    /// Whether a complete close frame was consumed. No frame may follow it.
    pub fn is_closed(&self) -> bool {
        self.closed
    }

    /// Consumes bytes up to the end of the current frame. Returns how many bytes were consumed, which is 0
    /// only if `bytes` is empty.
    pub fn take(&mut self, bytes: &[u8]) -> usize {
        let mut taken = 0;
        let mut left = match self.payload {
            Some(left) => left,
            None => loop {
                let Some(byte) = bytes.get(taken) else { return taken };
                self.header[self.header_len] = *byte;
                self.header_len += 1;
                taken += 1;
                if let Some(length) = self.length() {
                    break length;
                }
            },
        };
        let rest = bytes.len() - taken;
        let payload_taken = usize::try_from(left).unwrap_or(usize::MAX).min(rest);
        taken += payload_taken;
        left -= payload_taken as u64;
        self.payload = Some(left);
        if left == 0 {
            self.closed |= self.header[0] & 0x0f == CLOSE;
            self.header_len = 0;
            self.payload = None;
        }
        taken
    }

    pub fn take_all(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            bytes = &bytes[self.take(bytes)..];
        }
    }

    /// The length of the payload, if the header is complete.
    fn length(&self) -> Option<u64> {
        if self.header_len < 2 {
            return None;
        }
        let masked = self.header[1] & 0x80 != 0;
        let short = self.header[1] & 0x7f;
        let extended = match short {
            126 => 2,
            127 => 8,
            _ => 0,
        };
        if self.header_len < 2 + extended + if masked { 4 } else { 0 } {
            return None;
        }
        let number =
            self.header[2..2 + extended].iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
        Some(if extended == 0 { u64::from(short) } else { number })
    }
}

/// Encodes a close frame with a status code. A frame to a server must be masked.
pub fn close_frame(code: u16, mask: Option<[u8; 4]>) -> Vec<u8> {
    let code = code.to_be_bytes();
    let mut frame = vec![0x80 | CLOSE, code.len() as u8];
    match mask {
        None => frame.extend(code),
        Some(mask) => {
            frame[1] |= 0x80;
            frame.extend(mask);
            frame.extend(code.iter().zip(mask).map(|(byte, mask)| byte ^ mask));
        }
    }
    frame
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Encodes a frame as a sender would.
    fn frame(opcode: u8, masked: bool, payload: &[u8]) -> Vec<u8> {
        let mask = if masked { 0x80 } else { 0 };
        let mut bytes = vec![0x80 | opcode];
        match payload.len() {
            short @ 0..=125 => bytes.push(mask | short as u8),
            middle @ 126..=0xffff => {
                bytes.push(mask | 126);
                bytes.extend((middle as u16).to_be_bytes());
            }
            long => {
                bytes.push(mask | 127);
                bytes.extend((long as u64).to_be_bytes());
            }
        }
        if masked {
            bytes.extend([1, 2, 3, 4]);
        }
        bytes.extend(payload);
        bytes
    }

    /// The lengths of RFC 6455 section 5.7, and a frame of 64 KiB.
    #[test]
    fn frame_boundaries_are_found_for_every_length() {
        for length in [0, 1, 125, 126, 127, 0xffff, 0x10000] {
            for masked in [false, true] {
                let bytes = frame(2, masked, &vec![8; length]);
                let mut frames = FrameTracker::default();
                let twice = [&bytes[..], &bytes].concat();
                assert_eq!(frames.take(&twice), bytes.len(), "{length} {masked}");
                assert!(frames.is_between_frames() && !frames.is_closed());
                frames.take_all(&bytes[..bytes.len() - 1]);
                assert!(!frames.is_between_frames(), "{length} {masked}");
                assert_eq!(frames.take(&twice[bytes.len() - 1..]), 1);
                assert!(frames.is_between_frames());
            }
        }
    }

    #[test]
    fn close_frame_is_detected_and_masked_for_a_server() {
        assert_eq!(close_frame(SERVICE_RESTART, None), [0x88, 2, 0x03, 0xf4]);
        let masked = close_frame(SERVICE_RESTART, Some([9, 8, 7, 6]));
        assert_eq!(masked, [0x88, 0x82, 9, 8, 7, 6, 0x03 ^ 9, 0xf4 ^ 8]);
        for close in [close_frame(GOING_AWAY, None), masked] {
            let mut frames = FrameTracker::default();
            frames.take_all(&close[..close.len() - 1]);
            assert!(!frames.is_closed());
            frames.take_all(&close[close.len() - 1..]);
            assert!(frames.is_closed() && frames.is_between_frames());
        }
    }

    proptest! {
        #[test]
        fn boundaries_do_not_depend_on_how_bytes_are_split(
            parts in proptest::collection::vec((0u8..16, any::<bool>(), proptest::collection::vec(any::<u8>(), 0..300)), 1..6),
            cuts in proptest::collection::vec(1usize..40, 1..200),
        ) {
            let bytes: Vec<u8> = parts.iter().flat_map(|(opcode, masked, load)| frame(*opcode, *masked, load)).collect();
            let mut frames = FrameTracker::default();
            let mut rest = &bytes[..];
            let mut cuts = cuts.into_iter().cycle();
            while !rest.is_empty() {
                let (piece, after) = rest.split_at(cuts.next().unwrap_or(1).min(rest.len()));
                frames.take_all(piece);
                rest = after;
            }
            prop_assert!(frames.is_between_frames());
            prop_assert_eq!(frames.is_closed(), parts.iter().any(|(opcode, ..)| *opcode == CLOSE));
        }

        #[test]
        fn arbitrary_bytes_are_consumed_completely(bytes in proptest::collection::vec(any::<u8>(), 0..400)) {
            let mut at_once = FrameTracker::default();
            let mut singly = FrameTracker::default();
            at_once.take_all(&bytes);
            for byte in &bytes {
                prop_assert_eq!(singly.take(std::slice::from_ref(byte)), 1);
            }
            // Left-over bytes of an earlier header do not matter.
            prop_assert_eq!((at_once.is_between_frames(), at_once.is_closed()), (singly.is_between_frames(), singly.is_closed()));
        }
    }
}
