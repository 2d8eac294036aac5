//! SPDY frames.

use luthier_streams::spdy::{Connection, Event, Headers, Role};

/// Feeds the input to a server and a client, which accept and echo every stream.
///
/// The first byte is the size of the reads. The data that is delivered must not depend on it.
pub fn spdy(input: &[u8]) -> bool {
    let Some((&read_size, frames)) = input.split_first() else {
        return false;
    };
    let mut accepted = false;
    for role in [Role::Server, Role::Client] {
        let whole = echo(role, frames, frames.len());
        let in_pieces = echo(role, frames, read_size.into());
        assert_eq!(whole, in_pieces, "the size of reads changes the result");
        accepted |= whole.is_some();
    }
    accepted
}

/// Returns the data of all streams, or `None` if the peer broke the protocol.
fn echo(role: Role, frames: &[u8], read_size: usize) -> Option<Vec<u8>> {
    let mut connection = Connection::new(role);
    connection.open(&Headers::default());
    let mut received = vec![];
    for read in frames.chunks(read_size.max(1)) {
        for event in connection.receive(read).ok()? {
            match event {
                Event::Opened(id, headers) => connection.reply(id, &headers),
                Event::Data(id, data) => {
                    connection.send(id, &data);
                    received.extend(data);
                }
                _ => {}
            }
        }
        connection.take_output();
    }
    Some(received)
}
