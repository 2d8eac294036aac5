//! How a state gets to a member that fell behind: piece by piece, each one asked for by the answer to the one before, while both
//! members go on.

use crate::{
    checkpoint::{ARRIVING, Half, Writer},
    header::HALF,
    letter::{PeerMessage, Piece, Received},
    member::Files,
    place::{Peer, SnapshotMetadata},
    transport::Network,
};
use bytes::Bytes;
use futures::{StreamExt, stream};
use luthier_env::Env;
use luthier_store::{BackupStream, Result, State};
use std::{io, time::Duration};
use tokio::sync::mpsc;

/// A state on its way to a member.
#[derive(Debug)]
pub(crate) struct Sending {
    pub(crate) term: u64,
    pub(crate) index: u64,
    pub(crate) answers: mpsc::Sender<Received>,
}

/// Who sends what to whom.
#[derive(Debug)]
pub(crate) struct Parcel {
    pub(crate) network: Network,
    pub(crate) cluster: u64,
    pub(crate) from: u64,
    pub(crate) to: Peer,
    pub(crate) term: u64,
    pub(crate) place: SnapshotMetadata,
}

/// An answer that takes longer is asked for again,
const AGAIN: Duration = Duration::from_secs(1);
/// and so often in vain. Longer than reading a large state back from a disk takes.
const TRIES: u32 = 120;

impl Parcel {
    /// Sends all of it; whether the other has it in use.
    pub(crate) async fn send(
        self,
        env: Env,
        state: BackupStream,
        mut answers: mpsc::Receiver<Received>,
    ) -> bool {
        let pieces = state.chain(stream::iter([Ok(Bytes::new())]));
        let mut pieces = stream::iter(0..).zip(pieces);
        while let Some((number, Ok(data))) = pieces.next().await {
            let piece = Piece {
                term: self.term,
                place: Some(self.place.clone()),
                number,
                data,
            };
            let letter = PeerMessage {
                cluster: self.cluster,
                piece: Some(piece.into()),
                ..PeerMessage::new(self.from, self.to.id)
            };
            match self.deliver(&env, letter, number, &mut answers).await {
                Some(true) => return true,
                Some(false) => {}
                None => return false,
            }
        }
        false
    }

    /// Sends one piece until it is answered: whether the state is in use. `None`: the other has given up, or is gone.
    async fn deliver(
        &self,
        env: &Env,
        letter: PeerMessage,
        number: u64,
        answers: &mut mpsc::Receiver<Received>,
    ) -> Option<bool> {
        for _ in 0..TRIES {
            self.network.transport.send(&self.to, letter.clone());
            let answer = async {
                loop {
                    match answers.recv().await? {
                        a if a.done => return Some(true),
                        // further, if an earlier attempt has sent the same pieces
                        a if a.next > number => return Some(false),
                        a if a.next == 0 && number > 0 => return None,
                        _ => {} // an old one
                    }
                }
            };
            if let Ok(answer) = env.timeout(AGAIN, answer).await {
                return answer;
            }
        }
        None
    }
}

/// A state that comes in.
#[derive(Debug)]
pub(crate) struct Incoming {
    pub(crate) from: u64,
    pub(crate) term: u64,
    index: u64,
    next: u64,
    /// `None`: all of it is here, and being read back.
    writer: Option<Writer>,
}

/// What is to be done about a piece.
#[derive(Debug)]
pub(crate) enum Then {
    Ack(Received),
    /// That was the last one.
    Finish(Box<Writer>),
    Wait,
}

impl Incoming {
    /// Takes a piece that belongs to it, or to a new one in its place.
    pub(crate) fn take(
        this: &mut Option<Self>,
        files: &Files,
        from: u64,
        piece: Piece,
    ) -> io::Result<Then> {
        let place = piece.place.unwrap_or_default();
        let answer = |next| {
            Then::Ack(Received {
                term: piece.term,
                index: place.index,
                next,
                done: false,
            })
        };
        let same = |i: &Self| (i.from, i.term, i.index) == (from, piece.term, place.index);
        if !this.as_ref().is_some_and(same) {
            if this.as_ref().is_some_and(|i| i.writer.is_none()) {
                return Ok(Then::Wait); // one after the other
            }
            if piece.number > 0 {
                return Ok(answer(0)); // what came before is lost: from the beginning
            }
            let name = format!("arriving-{from:016x}-{:016x}{HALF}", place.index);
            *this = None;
            let writer = Writer::new(files.disk.clone(), name, files.cluster, &place, ARRIVING)?;
            *this = Some(Self {
                from,
                term: piece.term,
                index: place.index,
                next: 0,
                writer: Some(writer),
            });
        }
        let Some((i, writer)) = this.as_mut().and_then(|i| i.writer.take().map(|w| (i, w))) else {
            return Ok(Then::Wait);
        };
        if piece.number == i.next && piece.data.is_empty() {
            return Ok(Then::Finish(Box::new(writer)));
        }
        let writer = i.writer.insert(writer);
        if piece.number == i.next {
            writer.add(&piece.data)?;
            i.next += 1;
        }
        Ok(answer(i.next))
    }
}

/// Has a whole state last, and reads it back.
pub(crate) async fn finish(env: &Env, files: &Files, writer: Writer) -> Result<(Half, State)> {
    let half = writer
        .finish()
        .map_err(|e| crate::header::io_error("write", "a state", e))?;
    let state = half.read(env, files).await?;
    Ok((half, state))
}
