//! Serves OTLP over gRPC and HTTP. Only traces are taken.

use axum::Router;
use axum::extract::{Request, State};
use axum::response::Response;
use skein_otlp::{Call, Limits, Message, Refusal, Signal};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::{Store, convert};

/// Twice the fields that a node takes from a Machine.
const LIMITS: Limits = Limits { bytes: 16 << 20, fields: 500_000 };

pub(super) async fn serve(listener: TcpListener, store: Store) {
    let router = Router::new().fallback(export).with_state(store);
    if let Err(error) = skein_http::serve(listener, router, |_| (), CancellationToken::new()).await {
        tracing::error!(%error, "the receiver of traces ended");
    }
}

async fn export(State(store): State<Store>, request: Request) -> Response {
    let (head, body) = request.into_parts();
    let call = Call::new(&head);
    if call.signal() != Ok(Signal::Traces) {
        return call.respond(Err(Refusal::Unsupported));
    }
    let mut all_rejected = 0;
    let take = |message| {
        if let Message::Traces(request) = message {
            let (spans, rejected) = convert::spans(request);
            store.add(spans);
            all_rejected += rejected;
        }
    };
    let result = call.read_resources(body, LIMITS, take).await;
    call.respond(result.map(|()| all_rejected))
}
