//! Decompresses a layer, and ends it at the limits of an image.

use std::cell::{Cell, RefCell};
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read};

use crate::blobs::check_space;
use crate::error::ImageError;
use crate::limits::{EXPANSION_FLOOR, MAX_ENTRIES, MAX_EXPANSION, MAX_UNPACKED_BYTES};
use crate::progress::Progress;

const BUFFER_BYTES: usize = 256 << 10;
/// The headers of one entry, which the reader of archives keeps in memory.
const MAX_HEADER_BYTES: u64 = 1 << 20;
/// The bytes after which the free space of the disk is checked again.
const CHECK_BYTES: u64 = 1 << 20;

/// What the layers of an image have used so far.
#[derive(Debug, Default)]
pub(super) struct Totals {
    bytes: Cell<u64>,
    entries: Cell<u64>,
}

/// What one layer may still use.
pub(super) struct Budget<'a> {
    totals: &'a Totals,
    disk: File,
    /// The values of `totals.bytes` at which the layer, and the headers that are being read, are too long.
    layer_end: u64,
    headers_end: Cell<u64>,
    /// The limit at which reading has ended. The reader of archives passes on only that it failed.
    exceeded: RefCell<Option<ImageError>>,
}

impl<'a> Budget<'a> {
    pub(super) fn new(layer: &File, totals: &'a Totals) -> io::Result<Self> {
        let allowed = layer.metadata()?.len().saturating_mul(MAX_EXPANSION).max(EXPANSION_FLOOR);
        let layer_end = totals.bytes.get().saturating_add(allowed);
        let disk = layer.try_clone()?;
        Ok(Self { totals, disk, layer_end, headers_end: Cell::new(u64::MAX), exceeded: RefCell::default() })
    }

    /// Calls `read` for the headers of the next entry.
    pub(super) fn headers<T>(
        &self,
        read: impl FnOnce() -> Option<io::Result<T>>,
    ) -> Result<Option<T>, ImageError> {
        self.headers_end.set(self.totals.bytes.get() + MAX_HEADER_BYTES);
        let entry = read().transpose().map_err(|error| self.explain(&error))?;
        self.headers_end.set(u64::MAX);
        self.totals.entries.set(self.totals.entries.get() + u64::from(entry.is_some()));
        if self.totals.entries.get() > MAX_ENTRIES {
            return Err(ImageError::Invalid(format!("exceeds the limit of {MAX_ENTRIES} files in an image")));
        }
        Ok(entry)
    }

    /// The reason for which reading has failed.
    pub(super) fn explain(&self, error: &io::Error) -> ImageError {
        self.exceeded
            .take()
            .unwrap_or_else(|| ImageError::Invalid(format!("is damaged or ends early: {error}")))
    }

    pub(super) fn spend(&self, length: u64) -> Result<(), ImageError> {
        let before = self.totals.bytes.get();
        let bytes = self.totals.bytes.get().saturating_add(length);
        self.totals.bytes.set(bytes);
        let invalid = |reason| Err(ImageError::Invalid(reason));
        if bytes > self.layer_end {
            invalid(format!(
                "expands to more than {MAX_EXPANSION} times its size and {} MiB",
                EXPANSION_FLOOR >> 20
            ))
        } else if bytes > MAX_UNPACKED_BYTES {
            invalid(format!("exceeds the limit of {} GiB for an unpacked image", MAX_UNPACKED_BYTES >> 30))
        } else if bytes > self.headers_end.get() {
            invalid(format!(
                "has an entry with more than {} MiB of names and attributes",
                MAX_HEADER_BYTES >> 20
            ))
        } else if before / CHECK_BYTES != bytes / CHECK_BYTES {
            check_space(&self.disk)
        } else {
            Ok(())
        }
    }
}

/// A reader that reports the length of each read.
struct Counting<R, F>(R, F);

impl<R: Read, F: FnMut(u64) -> io::Result<()>> Read for Counting<R, F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.0.read(buffer)?;
        (self.1)(length as u64).map(|()| length)
    }
}

/// The archive of a layer. Its first bytes tell the compression, because media types are often wrong about it.
pub(super) fn open<'a>(
    layer: File,
    budget: &'a Budget<'_>,
    progress: &'a Progress,
) -> io::Result<Box<dyn Read + 'a>> {
    let report = |length| {
        progress.set_done(progress.done() + length);
        Ok(())
    };
    let stored: Box<dyn Read> = Box::new(Counting(layer, report));
    let mut stored = BufReader::with_capacity(BUFFER_BYTES, stored);
    let plain: Box<dyn Read> = match stored.fill_buf()? {
        [0x1f, 0x8b, ..] => Box::new(flate2::bufread::MultiGzDecoder::new(stored)),
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
            Box::new(zstd::Decoder::with_buffer(stored)?)
        }
        _ => Box::new(stored),
    };
    let spend = |length| {
        budget.spend(length).map_err(|error| {
            budget.exceeded.replace(Some(error));
            io::ErrorKind::Other.into()
        })
    };
    Ok(Box::new(Counting(BufReader::with_capacity(BUFFER_BYTES, plain), spend)))
}
