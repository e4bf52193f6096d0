//! The binary's allocator: mimalloc.
//!
//! The crate `mimalloc` passes the alignment with every allocation, and mimalloc then takes a slower path for most
//! sizes above 1 KiB. Its plain `malloc` aligns like C's (`max_align_t`: 16 bytes on 64-bit hosts), which is enough
//! for nearly every type. Tokio tasks are aligned to cache lines: they are allocated with a power-of-two size, which
//! mimalloc aligns to that size.

#![expect(unsafe_code, reason = "the compiler can't check the contract of `GlobalAlloc`")]

use std::alloc::{GlobalAlloc, Layout};

use mimalloc::MiMalloc;

/// The alignment of every block of at least this size (`MI_MAX_ALIGN_SIZE`).
const MALLOC_ALIGN: usize = 16;

/// The largest block that is aligned to its own size when that size is a power of two
/// (`MI_PAGE_MAX_START_BLOCK_ALIGN2`).
const MAX_SELF_ALIGNED: usize = 4_096;

/// mimalloc, called through the plain `malloc` path wherever its alignment suffices.
#[derive(Debug)]
struct Allocator;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// The size to pass to the plain `malloc` so that the block is aligned as `layout` requires; `None` if no size
/// guarantees that.
#[inline]
fn malloc_size(layout: Layout) -> Option<usize> {
    let size = layout.size();
    let align = layout.align();
    if align <= MALLOC_ALIGN && align <= size {
        return Some(size);
    }
    (align <= size && size <= MAX_SELF_ALIGNED).then(|| size.next_power_of_two())
}

// SAFETY: every block comes from mimalloc, no matter which of its functions allocated it, and mimalloc frees
// all blocks alike.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if let Some(size) = malloc_size(layout) {
            // SAFETY: `mi_malloc` accepts any size, and a block of this size has the alignment that the layout
            // requires.
            unsafe { libmimalloc_sys::mi_malloc(size).cast() }
        } else {
            // SAFETY: the caller upholds the contract of this method, which is the contract of the called one.
            unsafe { MiMalloc.alloc(layout) }
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the contract of this method, which is the contract of the called one.
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the contract of this method, which is the contract of the called one.
        unsafe { MiMalloc.dealloc(block, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller upholds the contract of this method, which is the contract of the called one.
        unsafe { MiMalloc.realloc(block, layout, size) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_block_has_the_requested_alignment() {
        for align in [1, 2, 4, 8, 16, 32, 64, 128, 4096] {
            for size in (1..200).chain([1000, 1032, 2049, 3000, 4096, 4097, 8192, 70_000]) {
                let layout = Layout::from_size_align(size, align).unwrap();
                // Several blocks: the first block of a page is aligned better than the others.
                let blocks: Vec<_> = (0..4)
                    .map(|_| {
                        // SAFETY: no size in this test is 0.
                        let block = unsafe { Allocator.alloc(layout) };
                        assert!(!block.is_null() && block.addr().is_multiple_of(align), "{size} at {align}");
                        block
                    })
                    .collect();
                for block in blocks {
                    // SAFETY: the block was allocated with this layout and is not used after this call.
                    unsafe { Allocator.dealloc(block, layout) };
                }
            }
        }
    }
}
