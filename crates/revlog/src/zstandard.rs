//! Reusable zstd contexts with limits on memory.

use zstd::zstd_safe::{
    CCtx, CParameter, DCtx, DParameter, InBuffer, OutBuffer, ResetDirective, compress_bound,
    zstd_sys::ZSTD_EndDirective,
};

use crate::DecodeError;

/// Maximum window that a peer may use: 16 MiB, four times the default group size.
pub(crate) const WINDOW_LOG_MAX: u32 = 24;

/// The initial output allocation, whatever length the header declares.
const STEP_BYTES: usize = 64 << 10;

/// How a payload ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// The zstd frame stays open, so the next payload can refer to this one.
    Flush,
    /// The zstd frame ends.
    Frame,
}

pub(crate) struct Compressor(CCtx<'static>);

impl Compressor {
    /// A `window_log` of 0 selects the level's default.
    pub(crate) fn new(level: i32, window_log: u32) -> Self {
        let mut context = CCtx::create();
        let mut set = |parameter| {
            context
                .set_parameter(parameter)
                .expect("zstd clamps the level, and the window is in range");
        };
        set(CParameter::CompressionLevel(level));
        set(CParameter::WindowLog(window_log));
        Self(context)
    }

    pub(crate) fn reset(&mut self) {
        self.0
            .reset(ResetDirective::SessionOnly)
            .expect("a session without workers can always be reset");
    }

    /// Replaces `out` by the compressed payload.
    pub(crate) fn compress(&mut self, raw: &[u8], end: End, out: &mut Vec<u8>) {
        out.clear();
        out.reserve(compress_bound(raw.len()));
        let directive = match end {
            End::Flush => ZSTD_EndDirective::ZSTD_e_flush,
            End::Frame => ZSTD_EndDirective::ZSTD_e_end,
        };
        let mut input = InBuffer::around(raw);
        loop {
            let at = out.len();
            let mut output = OutBuffer::around_pos(out, at);
            let left = self
                .0
                .compress_stream2(&mut output, &mut input, directive)
                .expect("compression fails only without memory");
            if left == 0 {
                return;
            }
            out.reserve(left.max(STEP_BYTES));
        }
    }
}

pub(crate) struct Decompressor(DCtx<'static>);

impl Decompressor {
    pub(crate) fn new() -> Self {
        let mut context = DCtx::create();
        context
            .set_parameter(DParameter::WindowLogMax(WINDOW_LOG_MAX))
            .expect("the window is in range");
        Self(context)
    }

    pub(crate) fn reset(&mut self) {
        self.0
            .reset(ResetDirective::SessionOnly)
            .expect("a session can always be reset");
    }

    /// Replaces `out` with the payload, which must have `raw_len` bytes. Call `reset` after an error.
    pub(crate) fn decompress(
        &mut self,
        compressed: &[u8],
        raw_len: usize,
        out: &mut Vec<u8>,
    ) -> Result<(), DecodeError> {
        out.clear();
        let mut input = InBuffer::around(compressed);
        loop {
            let at = out.len();
            if at > raw_len {
                return Err(DecodeError::Compression("longer than declared"));
            }
            // One extra byte reveals a payload that is too long.
            out.reserve((raw_len - at + 1).min(STEP_BYTES.max(at)));
            let before = input.pos();
            let mut output = OutBuffer::around_pos(out, at);
            self.0
                .decompress_stream(&mut output, &mut input)
                .map_err(|_| DecodeError::Compression("invalid zstd data"))?;
            let stuck = input.pos() == before && out.len() == at;
            if stuck || (input.pos() == compressed.len() && out.len() < out.capacity()) {
                break;
            }
        }
        if input.pos() < compressed.len() || out.len() != raw_len {
            return Err(DecodeError::Compression("length differs from the header"));
        }
        Ok(())
    }
}
