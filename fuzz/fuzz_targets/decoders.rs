//! Entry point of libFuzzer for the decoders; `cargo xtask fuzz` builds and runs it. `BLIXARD_FUZZ_TARGET` selects the
//! target. One program contains all targets, because linking a program takes longer than a run in CI.
#![no_main]
#![allow(
    unsafe_code,
    reason = "libFuzzer calls this from C++, with a pointer and a length"
)]

use std::io::Write;
use std::sync::LazyLock;

static TARGET: LazyLock<&fuzz::Target> = LazyLock::new(|| {
    // A panic aborts the process at once. It could not unwind through C++, and the messages about that would hide its
    // own.
    std::panic::set_hook(Box::new(|panic| {
        // There is no other place to report a failed write to.
        let _ = writeln!(std::io::stderr(), "{panic}");
        std::process::abort();
    }));
    let name = std::env::var("BLIXARD_FUZZ_TARGET").expect("BLIXARD_FUZZ_TARGET names the target");
    fuzz::target(&name).expect("BLIXARD_FUZZ_TARGET names a folder of fuzz/corpus")
});

/// Checks one input. When that ends the process, libFuzzer saves the input.
#[unsafe(no_mangle)]
#[allow(non_snake_case, reason = "the name is libFuzzer's")]
extern "C" fn LLVMFuzzerTestOneInput(data: *const u8, bytes: usize) -> i32 {
    let input = match bytes {
        0 => &[][..],
        // SAFETY: libFuzzer passes a pointer to that many bytes, which stay valid and unchanged during this call.
        _ => unsafe { std::slice::from_raw_parts(data, bytes) },
    };
    TARGET.check(input);
    0
}
