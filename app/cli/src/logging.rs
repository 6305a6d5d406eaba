//! Sets up logging. `MERIDIAN_LOG` overrides the configured level, and panics are logged as errors.
//!
//! The lines pass through [`log_queue`], so that a reader of stderr that hangs cannot stop the node.

use std::{
    env,
    io::{self, IsTerminal},
};

use anyhow::{Context, Result};
use meridian_conf::LogFormat;
use meridian_runtime::log_queue;
use tracing_subscriber::{
    EnvFilter, Layer, Registry,
    filter::{LevelFilter, filter_fn},
    fmt,
    fmt::MakeWriter,
    layer::SubscriberExt,
    util::SubscriberInitExt,
};

pub(crate) fn install(format: LogFormat, level: &str) -> Result<()> {
    let queue = log_queue::start().context("cannot start the thread that writes the log")?;
    install_to(format, level, move || queue.clone())
}

pub(crate) fn install_to<W>(format: LogFormat, level: &str, writer: W) -> Result<()>
where
    W: for<'w> MakeWriter<'w> + Send + Sync + 'static,
{
    let level = env::var("MERIDIAN_LOG").unwrap_or_else(|_| level.to_owned());
    let filter = EnvFilter::try_new(&level).with_context(|| {
        format!("invalid log level {level:?}; use one such as info or info,meridian_engine=debug")
    })?;
    let lines = fmt::layer()
        .with_ansi(io::stderr().is_terminal())
        .with_writer(writer);
    let format = if crate::command::is_json() {
        LogFormat::Json
    } else {
        format
    };
    let lines: Box<dyn Layer<Registry> + Send + Sync> = match format {
        LogFormat::Text if filter.max_level_hint() > Some(LevelFilter::INFO) => lines.boxed(),
        // Module and task paths are often longer than the message, and only help with debugging.
        LogFormat::Text => lines
            .with_target(false)
            .with_filter(filter_fn(|metadata| metadata.is_event()))
            .boxed(),
        LogFormat::Json => lines.json().flatten_event(true).boxed(),
    };
    tracing_subscriber::registry()
        .with(lines.with_filter(filter))
        .try_init()?;
    std::panic::set_hook(Box::new(|panic| {
        let location = panic.location().map(ToString::to_string);
        let message = panic.payload_as_str().unwrap_or("no message");
        tracing::error!(location, "panic: {message}");
        log_queue::flush();
    }));
    Ok(())
}
