//! What a node reads from the processes of its own server.

use std::net::Shutdown;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use axum::body::Body;
use skein_machine::session::read_frame;
use skein_otlp::{Call, Limits, Message, Signal};
use socket_keeper::{Channel, List};
use socket2::{Domain, Socket, Type};

const LIMITS: Limits = Limits { bytes: 8_000, fields: 200 };
/// So many messages fit into the buffer of a socket.
const MAX_MESSAGES: usize = 32;

/// The result of a future that has all its input.
fn ready<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(value) => value,
        Poll::Pending => panic!("it waits for more input"),
    }
}

/// The first byte chooses the signal, the protocol and the compression. An accepted message is within its limits, and
/// a collector can read what the node passes on.
pub fn otlp(bytes: &[u8]) {
    let Some((&choice, body)) = bytes.split_first() else { return };
    let choice = usize::from(choice);
    let signal = Signal::ALL[choice % 3];
    let media = ["application/x-protobuf", "application/json", "application/grpc"][choice / 3 % 3];
    let encoding = ["identity", "gzip"][choice / 9 % 2];
    let path = if media == "application/grpc" { signal.grpc_path() } else { signal.http_path() };
    let request = http::Request::post(path)
        .header("content-type", media)
        .header("content-encoding", encoding)
        .header("grpc-encoding", encoding);
    let (head, body) = request.body(Body::from(body.to_vec())).unwrap().into_parts();
    let call = Call::new(&head);
    let result = ready(call.read(body, LIMITS, &mut 0));
    if let Ok(message) = &result {
        assert!(message.items() + message.resources() <= LIMITS.fields);
        assert_eq!(Message::decode(signal, &message.encode()).unwrap().items(), message.items());
    }
    call.respond(result.map(|_| 0));
}

/// Each frame that is read is the encoding of exactly the bytes that it took.
pub fn session_frames(mut bytes: &[u8]) {
    loop {
        let before = bytes;
        let Ok(frame) = ready(read_frame(&mut bytes)) else { return };
        assert_eq!(frame.encode(), before[..before.len() - bytes.len()]);
    }
}

/// Each line is a message. A list that is read arrives the same when it is sent on.
pub fn keeper_channel(bytes: &[u8]) {
    let pair = || Socket::pair(Domain::UNIX, Type::SEQPACKET, None).unwrap();
    let (sender, receiver) = pair();
    let messages = bytes.split(|byte| *byte == b'\n').take(MAX_MESSAGES);
    messages.for_each(|message| _ = sender.send(&message[..message.len().min(2_000)]).unwrap());
    sender.shutdown(Shutdown::Write).unwrap();
    let Ok(List { sockets, notices, is_serving }) = Channel::new(receiver).unwrap().receive() else { return };
    assert!(sockets.is_empty() && notices.len() < MAX_MESSAGES);

    let (sender, receiver) = pair();
    Channel::new(sender).unwrap().send(&sockets, &notices, is_serving).unwrap();
    let again = Channel::new(receiver).unwrap().receive().unwrap();
    assert_eq!((again.notices, again.is_serving), (notices, is_serving));
}
