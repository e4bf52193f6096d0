//! Compresses response bodies while they are sent. The encoder is flushed whenever the Machine pauses, so a
//! slow stream is not delayed. A body that breaks off gets no valid end, so the client can detect the
//! truncation.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

use async_compression::Level;
use async_compression::brotli::EncoderParams;
use async_compression::codecs::{BrotliEncoder, EncodeV2, GzipEncoder, ZlibEncoder, ZstdEncoder};
use async_compression::core::util::{PartialBuffer, WriteBuffer};
use async_compression::zstd::CParameter;
use bytes::{Bytes, BytesMut};
use http::header::CONTENT_LENGTH;
use http::{HeaderMap, Method, response};
use http_body::Frame;

use crate::body::error::BodyError;
use crate::protocol::encoding;
use crate::protocol::encoding::Coding;
use crate::proxy::request_headers::MachineHeaders;
use crate::proxy::response_source::ResponseSource;
use crate::proxy::state::ProxyState;

/// Bytes by which the output buffer grows.
const GROWTH: usize = 8 << 10;
/// The size of the output buffer at which it is sent.
const SEND_SIZE: usize = 32 << 10;
/// Bytes of input after which the encoder is flushed even if more input is available. This bounds the
/// buffered data and the time in one poll.
const MAX_UNFLUSHED: usize = 256 << 10;

/// Creates an encoder. The parameters bound its memory, and favour speed over the best ratio, since the proxy may
/// compress every response.
fn encoder(coding: Coding) -> Box<dyn EncodeV2 + Send> {
    match coding {
        Coding::Zstd => {
            let window_params =
                [CParameter::window_log(17), CParameter::hash_log(16), CParameter::chain_log(15)];
            Box::new(ZstdEncoder::new_with_params(CParameter::quality(Level::Precise(3)), &window_params))
        }
        Coding::Brotli => {
            let params = EncoderParams::default().quality(Level::Precise(4)).window_size(17);
            Box::new(BrotliEncoder::new(params.size_hint(64 << 10)))
        }
        Coding::Gzip => Box::new(GzipEncoder::new(Level::Precise(4).into())),
        Coding::Deflate => Box::new(ZlibEncoder::new(Level::Precise(4).into())),
    }
}

/// Compresses a Machine's response if the client and the response allow it and the limit is not reached. Also
/// returns the length that the head promises.
pub(crate) fn compress(
    proxy_state: &Arc<ProxyState>,
    method: &Method,
    request_headers: &MachineHeaders<'_>,
    head: &mut response::Parts,
    source: ResponseSource,
    is_enabled: bool,
) -> (ResponseSource, Option<u64>) {
    let content_length =
        head.headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
    let length = if source.is_end_stream() { Some(0) } else { content_length };
    let coding = encoding::negotiate(
        method,
        |names| request_headers.select(names),
        head.status,
        &mut head.headers,
        length,
        is_enabled,
    );
    match coding.and_then(|coding| Some((coding, CompressionPermit::take(proxy_state)?))) {
        None => (source, content_length),
        Some((coding, permit)) => {
            encoding::apply(&mut head.headers, coding);
            (Encoded::start(source, coding, permit), None)
        }
    }
}

/// Counts one response towards the limit for concurrent compressions.
#[derive(Debug)]
struct CompressionPermit(Arc<ProxyState>);

impl CompressionPermit {
    /// Reserves a compression; `None` at the limit.
    fn take(proxy_state: &Arc<ProxyState>) -> Option<Self> {
        let permit = Self(Arc::clone(proxy_state));
        let before = proxy_state.compressions.fetch_add(1, Ordering::Relaxed);
        (before < proxy_state.config.max_compressions).then_some(permit)
    }
}

impl Drop for CompressionPermit {
    fn drop(&mut self) {
        self.0.compressions.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A body that is compressed while it is read.
pub(crate) struct Encoded {
    source: ResponseSource,
    encoder: Box<dyn EncodeV2 + Send>,
    /// Output of the encoder that has not been sent yet.
    output: BytesMut,
    /// Bytes of input since the last flush of the encoder.
    unflushed: usize,
    trailers: Option<HeaderMap>,
    state: EncoderPhase,
    _permit: CompressionPermit,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EncoderPhase {
    Open,
    /// The encoder has finished. Trailers may follow its last output.
    Ended,
    Done,
}

impl std::fmt::Debug for Encoded {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Encoded")
            .field("source", &self.source)
            .field("state", &self.state)
            .finish_non_exhaustive()
    }
}

impl Encoded {
    fn start(source: ResponseSource, coding: Coding, permit: CompressionPermit) -> ResponseSource {
        ResponseSource::Encoded(Box::new(Self {
            source,
            encoder: encoder(coding),
            output: BytesMut::new(),
            unflushed: 0,
            trailers: None,
            state: EncoderPhase::Open,
            _permit: permit,
        }))
    }

    pub(crate) fn is_end_stream(&self) -> bool {
        self.state == EncoderPhase::Done
    }

    pub(crate) fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        loop {
            match self.state {
                EncoderPhase::Open => {}
                EncoderPhase::Ended => {
                    self.state = EncoderPhase::Done;
                    return Poll::Ready(self.trailers.take().map(|trailers| Ok(Frame::trailers(trailers))));
                }
                EncoderPhase::Done => return Poll::Ready(None),
            }
            let result = match self.source.poll_frame(cx) {
                Poll::Pending if self.unflushed == 0 => return Poll::Pending,
                Poll::Pending => self.flush(),
                Poll::Ready(None) => self.finish(None),
                Poll::Ready(Some(Ok(frame))) => match frame.into_data() {
                    Ok(data) => self.encode(&data),
                    Err(frame) => self.finish(frame.into_trailers().ok()),
                },
                Poll::Ready(Some(Err(error))) => {
                    self.state = EncoderPhase::Done;
                    return Poll::Ready(Some(Err(error)));
                }
            };
            if let Err(error) = result {
                tracing::warn!(%error, "a response could not be compressed");
                self.state = EncoderPhase::Done;
                return Poll::Ready(Some(Err(BodyError::Encoder)));
            }
            if !self.output.is_empty() && (self.unflushed == 0 || self.output.len() >= SEND_SIZE) {
                return Poll::Ready(Some(Ok(Frame::data(self.output.split().freeze()))));
            }
        }
    }

    fn encode(&mut self, data: &[u8]) -> std::io::Result<()> {
        let mut input = PartialBuffer::new(data);
        while !input.unwritten().is_empty() {
            self.run_encoder(|encoder, output| encoder.encode(&mut input, output))?;
        }
        self.unflushed += data.len();
        if self.unflushed >= MAX_UNFLUSHED { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> std::io::Result<()> {
        while !self.run_encoder(|encoder, output| encoder.flush(output))? {}
        self.unflushed = 0;
        Ok(())
    }

    fn finish(&mut self, trailers: Option<HeaderMap>) -> std::io::Result<()> {
        while !self.run_encoder(|encoder, output| encoder.finish(output))? {}
        self.unflushed = 0;
        self.trailers = trailers;
        self.state = EncoderPhase::Ended;
        Ok(())
    }

    /// Runs the encoder with room for more output.
    fn run_encoder<T>(
        &mut self,
        run: impl FnOnce(&mut (dyn EncodeV2 + Send), &mut WriteBuffer<'_>) -> std::io::Result<T>,
    ) -> std::io::Result<T> {
        let before = self.output.len();
        self.output.resize(before + GROWTH, 0);
        let mut buffer = WriteBuffer::new_initialized(&mut self.output[before..]);
        let result = run(self.encoder.as_mut(), &mut buffer);
        let written = buffer.written_len();
        self.output.truncate(before + written);
        result
    }
}
