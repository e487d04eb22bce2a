//! The process's logger, whose filter and format follow reloads of `[log]`.
//!
//! There is one layer for each format, and the filter of the unused one is off. A layer with a filter of its own cannot
//! be replaced at run time (tracing-subscriber 0.3, `reload::Handle::reload`).

use std::io::{IsTerminal as _, stderr};
use std::sync::OnceLock;

use tracing_appender::non_blocking::NonBlocking;
use tracing_subscriber::fmt::format::FmtSpan;
use tracing_subscriber::{EnvFilter, Layer, Registry, fmt, reload};

use super::ACCESS_TARGET;
use crate::config::{LogFormat, LogSettings};

/// Receives log events and spans.
pub(crate) type LogLayer = Box<dyn Layer<Registry> + Send + Sync>;

/// The filter of each format's layer. Unset if the logger belongs to a program that embeds Covey.
static FILTERS: OnceLock<[(LogFormat, reload::Handle<EnvFilter, Registry>); 2]> = OnceLock::new();

/// Builds the layers that format log lines, including one line for each span that closes. `writer` uses a background
/// thread, so a blocked standard error drops lines instead of stalling requests.
pub(crate) fn layers(settings: &LogSettings, writer: &NonBlocking) -> Vec<LogLayer> {
    let (text_filter, text_handle) = reload::Layer::new(filter(settings, LogFormat::Text));
    let (json_filter, json_handle) = reload::Layer::new(filter(settings, LogFormat::Json));
    FILTERS.get_or_init(|| {
        [
            (LogFormat::Text, text_handle),
            (LogFormat::Json, json_handle),
        ]
    });

    let lines = || {
        fmt::layer()
            .with_writer(writer.clone())
            .with_span_events(FmtSpan::CLOSE)
    };
    vec![
        lines()
            .with_ansi(stderr().is_terminal())
            .with_filter(text_filter)
            .boxed(),
        lines().json().with_filter(json_filter).boxed(),
    ]
}

/// Applies new settings to the layers from [`layers`].
pub(crate) fn apply(settings: &LogSettings) {
    for (format, handle) in FILTERS.get().into_iter().flatten() {
        // This fails only if the logger is gone.
        let _ = handle.reload(filter(settings, *format));
    }
}

fn filter(settings: &LogSettings, format: LogFormat) -> EnvFilter {
    if format != settings.format {
        return EnvFilter::new("off");
    }

    let filter = EnvFilter::try_new(&settings.filter)
        .expect("the log filter should have been validated with the configuration");
    // The access log depends only on `log.access`, so the level filter must let it through.
    let access = format!("{ACCESS_TARGET}=info").parse();
    filter.add_directive(access.expect("the access log directive should be valid"))
}
