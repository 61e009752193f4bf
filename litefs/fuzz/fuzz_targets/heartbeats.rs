#![no_main]
use litefs_fuzz::HEARTBEATS as TARGET;

libfuzzer_sys::fuzz_target!(init: TARGET.write_seeds(), |input: &[u8]| {
    TARGET.run(input);
});
