//! Measures the peak memory of a function with an allocator that counts.
#![allow(
    unsafe_code,
    reason = "an allocator is unsafe by its trait; this one passes every call on to the system's"
)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

struct Counting;

#[global_allocator]
static COUNTING: Counting = Counting;

thread_local! {
    // These constants have no destructor, so counting itself never allocates.
    static NOW: Cell<isize> = const { Cell::new(0) };
    static PEAK: Cell<isize> = const { Cell::new(0) };
}

fn count(bytes: isize) {
    NOW.set(NOW.get() + bytes);
    PEAK.set(PEAK.get().max(NOW.get()));
}

// SAFETY: each call goes to the system allocator with the same arguments. Counting only changes numbers of this thread.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size() as isize);
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(layout.size() as isize);
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, place: *mut u8, layout: Layout) {
        count(-(layout.size() as isize));
        unsafe { System.dealloc(place, layout) }
    }

    unsafe fn realloc(&self, place: *mut u8, layout: Layout, new_bytes: usize) -> *mut u8 {
        count(new_bytes as isize - layout.size() as isize);
        unsafe { System.realloc(place, layout, new_bytes) }
    }
}

/// Calls `work`, and returns its result with the peak of the memory that this thread allocated meanwhile.
pub(crate) fn with_peak_memory<T>(work: impl FnOnce() -> T) -> (T, usize) {
    let before = NOW.get();
    PEAK.set(before);
    let done = work();
    (done, usize::try_from(PEAK.get() - before).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peak_memory_is_measured() {
        let (_, peak) = with_peak_memory(|| {
            drop(vec![1_u8; 1 << 20]);
            vec![1_u8; 1 << 10]
        });
        assert!((1 << 20..(1 << 20) + 4096).contains(&peak), "{peak}");
        let (kept, _) = with_peak_memory(|| vec![1_u8; 1 << 16]);
        let (_, peak) = with_peak_memory(|| drop(kept));
        assert_eq!(peak, 0);
    }
}
