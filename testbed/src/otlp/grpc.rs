//! Receives traces in the OpenTelemetry protocol (OTLP) over gRPC.

use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::codec::CompressionEncoding;
use tonic::{Request, Response, Status};

use super::Store;
use super::convert::{self, MAX_MESSAGE};

struct Service(Store);

#[tonic::async_trait]
impl TraceService for Service {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let (spans, rejected) = convert::spans(request.into_inner());
        self.0.add(spans);
        Ok(Response::new(convert::response(rejected)))
    }
}

pub(super) async fn serve(listener: TcpListener, store: Store) {
    let service = TraceServiceServer::new(Service(store))
        .accept_compressed(CompressionEncoding::Gzip)
        .max_decoding_message_size(MAX_MESSAGE);
    let router = axum::Router::new().fallback_service(service);
    if let Err(error) = skein_http::serve(listener, router, |_| (), CancellationToken::new()).await {
        tracing::error!(%error, "the gRPC receiver of traces ended");
    }
}
