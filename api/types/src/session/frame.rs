//! The messages of a session: a letter for the kind, the length as two bytes (big-endian), and the content.

use std::io::{self, Read};

/// The most bytes of data in one frame.
pub const MAX_CONTENT: usize = u16::MAX as usize;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    Input(Vec<u8>),
    EndOfInput,
    /// The size of the user's terminal: columns and rows.
    Size(u16, u16),
    Output(Vec<u8>),
    /// Bytes of standard error.
    Error(Vec<u8>),
    /// The last frame, with the exit code as a shell shows it.
    Exit(i32),
}

impl Frame {
    /// Longer data than [`MAX_CONTENT`] becomes several frames.
    pub fn encode(&self) -> Vec<u8> {
        let one = |letter: u8, content: &[u8]| {
            [&[letter], &(content.len() as u16).to_be_bytes()[..], content].concat()
        };
        let data = |letter: u8, bytes: &[u8]| match bytes.len() {
            ..=MAX_CONTENT => one(letter, bytes),
            _ => bytes.chunks(MAX_CONTENT).flat_map(|chunk| one(letter, chunk)).collect(),
        };
        match self {
            Self::Input(bytes) => data(b'k', bytes),
            Self::EndOfInput => one(b'z', &[]),
            Self::Size(columns, rows) => one(b's', &[columns.to_be_bytes(), rows.to_be_bytes()].concat()),
            Self::Output(bytes) => data(b'o', bytes),
            Self::Error(bytes) => data(b'e', bytes),
            Self::Exit(code) => one(b'x', &code.to_be_bytes()),
        }
    }

    pub fn decode(letter: u8, content: Vec<u8>) -> io::Result<Self> {
        Ok(match (letter, content.as_slice()) {
            (b'k', _) => Self::Input(content),
            (b'z', []) => Self::EndOfInput,
            (b's', &[a, b, c, d]) => Self::Size(u16::from_be_bytes([a, b]), u16::from_be_bytes([c, d])),
            (b'o', _) => Self::Output(content),
            (b'e', _) => Self::Error(content),
            (b'x', &[a, b, c, d]) => Self::Exit(i32::from_be_bytes([a, b, c, d])),
            _ => return Err(io::ErrorKind::InvalidData.into()),
        })
    }

    /// The end of the stream is an error, because each direction has a frame for its end.
    pub fn read_blocking(from: &mut impl Read) -> io::Result<Self> {
        let mut head = [0; 3];
        from.read_exact(&mut head)?;
        let mut content = vec![0; u16::from_be_bytes([head[1], head[2]]).into()];
        from.read_exact(&mut content)?;
        Self::decode(head[0], content)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_decoded_in_order_and_a_cut_one_is_an_error() {
        let frames =
            [Frame::Size(80, 24), Frame::Input(b"\0\r\n".into()), Frame::EndOfInput, Frame::Exit(137)];
        let bytes: Vec<u8> = frames.iter().flat_map(Frame::encode).collect();
        let mut stream = bytes.as_slice();
        for expected in frames {
            assert_eq!(Frame::read_blocking(&mut stream).unwrap(), expected);
        }
        for invalid in [&b""[..], b"o\0\x02a", b"?\0\0", b"x\0\0"] {
            assert!(Frame::read_blocking(&mut &*invalid).is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn long_data_becomes_several_frames() {
        let bytes = Frame::Error(vec![7; MAX_CONTENT + 1]).encode();
        let mut stream = bytes.as_slice();
        assert_eq!(Frame::read_blocking(&mut stream).unwrap(), Frame::Error(vec![7; MAX_CONTENT]));
        assert_eq!(Frame::read_blocking(&mut stream).unwrap(), Frame::Error(vec![7]));
    }
}
