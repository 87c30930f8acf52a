//! Estimates the real size of heap allocations, for memory limits.

/// The approximate overhead of an allocation in bytes: the allocator's header, rounding, and reference
/// counts.
const ALLOCATION_OVERHEAD_BYTES: usize = 32;

/// Returns the approximate memory used by an allocation of `bytes` bytes, including overhead.
pub const fn allocation_bytes(bytes: usize) -> usize {
    ALLOCATION_OVERHEAD_BYTES + bytes
}
