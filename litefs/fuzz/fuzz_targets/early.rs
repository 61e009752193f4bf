#![no_main]
use litefs_fuzz::EARLY as TARGET;

libfuzzer_sys::fuzz_target!(init: TARGET.write_seeds(), |input: &[u8]| {
    TARGET.run(input);
});
