//! The process's allocator. mimalloc needs less memory than the system's for the many small, long-lived objects of
//! sessions.

#![expect(unsafe_code, reason = "an allocator has no safe interface")]

use std::alloc::{GlobalAlloc, Layout};

use mimalloc::MiMalloc;

/// `mi_option_purge_delay` in `mimalloc.h`. `libmimalloc_sys` has no constant for it.
const PURGE_DELAY_OPTION: libmimalloc_sys::mi_option_t = 15;

/// Delay before freed memory is returned to the system, in milliseconds. With the default of one second, a
/// flood of large, discarded messages makes the process exceed its memory budget by a few hundred MiB.
const PURGE_DELAY_MS: std::ffi::c_long = 100;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// `MiMalloc`, except that it asks for an alignment only if that is unusual. mimalloc's aligned allocation is slower,
/// and often takes a larger block.
struct Allocator;

// SAFETY: all blocks are mimalloc's, whose functions accept each other's blocks. Every block is aligned to a word.
// A call that is passed on has the same requirements as the method that makes it.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if layout.align() <= align_of::<usize>() {
            // SAFETY: the function accepts any size.
            return unsafe { libmimalloc_sys::mi_malloc(layout.size()) }.cast();
        }
        unsafe { MiMalloc.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        unsafe { MiMalloc.realloc(block, layout, new_size) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        unsafe { MiMalloc.dealloc(block, layout) }
    }
}

/// Makes the allocator return memory to the system sooner, unless `MIMALLOC_PURGE_DELAY` is set.
pub fn shorten_purge_delay() {
    // SAFETY: the function takes two integers and range-checks the first. It only sets that option.
    unsafe {
        libmimalloc_sys::mi_option_set_default(PURGE_DELAY_OPTION, PURGE_DELAY_MS);
    }
}
