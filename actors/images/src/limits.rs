//! The limits of images. `docs/reference/images.md` states them for users.

/// The blobs of one image together, as they are stored.
pub const MAX_IMAGE_BYTES: u64 = 8 << 30;
/// The layers of one image together, after decompression.
pub const MAX_UNPACKED_BYTES: u64 = 16 << 30;
/// The files of a directory that is packed.
pub const MAX_DIRECTORY_BYTES: u64 = 2 << 30;
/// A manifest, an index or a configuration.
pub const MAX_DOCUMENT_BYTES: u64 = 4 << 20;
pub const MAX_LAYERS: usize = 128;
/// The files, directories and links in all layers of an image.
pub const MAX_ENTRIES: u64 = 500_000;
/// How many times its stored size a layer may have after decompression, beyond [`EXPANSION_FLOOR`].
pub const MAX_EXPANSION: u64 = 200;
pub const EXPANSION_FLOOR: u64 = 256 << 20;
/// The directories above a file.
pub const MAX_DEPTH: usize = 200;
