//! Tests of the `covey-sim` program. The demo also needs a gateway, so its tests are in `gateway-plugin/e2e`.

#![expect(clippy::unwrap_used, reason = "tests")]

mod calibrate;
mod command_line;
mod scenario_files;
mod traces;
