//! Compresses gossip messages. The digest of some 30 nodes fills a packet; compressed, that of over a hundred does.

use std::cell::RefCell;

use zstd::zstd_safe::{CCtx, DCtx, compress_bound};

/// Longer messages consist mostly of changes, which chitchat has compressed already.
const MAX_LENGTH: usize = 16 << 10;
/// Higher levels make a digest no shorter.
const LEVEL: i32 = 1;

thread_local! {
    // A new context costs more than the compression of a digest.
    static COMPRESSOR: RefCell<CCtx<'static>> = RefCell::default();
    static DECOMPRESSOR: RefCell<DCtx<'static>> = RefCell::default();
}

/// Returns `None` if the message has to be sent as it is.
pub(super) fn compress(message: &[u8]) -> Option<Vec<u8>> {
    if message.len() > MAX_LENGTH {
        return None;
    }
    let mut compressed = Vec::with_capacity(compress_bound(message.len()));
    COMPRESSOR.with_borrow_mut(|context| context.compress(&mut compressed, message, LEVEL)).ok()?;
    Some(compressed)
}

/// Returns `None` if the bytes are damaged, or stand for a message that [`compress`] would not take.
pub(super) fn decompress(compressed: &[u8]) -> Option<Vec<u8>> {
    let mut message = Vec::with_capacity(MAX_LENGTH);
    DECOMPRESSOR.with_borrow_mut(|context| context.decompress(&mut message, compressed)).ok()?;
    Some(message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_compressed_and_read_up_to_the_limit() {
        let message = vec![7; MAX_LENGTH];
        let compressed = compress(&message).unwrap();
        assert!(compressed.len() < 100);
        assert_eq!(decompress(&compressed), Some(message));
        assert_eq!(decompress(&compressed[..compressed.len() - 1]), None);

        let longer = [7; MAX_LENGTH + 1];
        assert_eq!(compress(&longer), None);
        assert_eq!(decompress(&zstd::bulk::compress(&longer, LEVEL).unwrap()), None);
    }
}
