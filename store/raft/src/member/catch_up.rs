//! Sending the state to a member that fell behind, and taking one in.

use super::{Done, Member};
use crate::{
    Input, PeerMessage, SnapshotMetadata, checkpoint,
    header::io_error,
    letter::Received,
    transfer::{self, Incoming, Parcel, Sending, Then},
};
use luthier_store::{Error, ErrorKind, Result};
use tokio::sync::mpsc;

impl Member {
    pub(super) fn piece(&mut self, from: u64, piece: crate::letter::Piece) {
        let index = piece.place.as_ref().map_or(0, |p| p.index);
        let received = if index <= self.node.place().index {
            Received {
                term: piece.term,
                index,
                next: 0,
                done: true,
            }
        } else {
            match Incoming::take(&mut self.incoming, &self.files, from, piece) {
                Ok(Then::Ack(received)) => received,
                Ok(Then::Wait) => return,
                Ok(Then::Finish(writer)) => return self.finish(*writer),
                Err(e) => {
                    self.incoming = None;
                    return tracing::warn!(error = %e, "a state that comes in cannot be written");
                }
            }
        };
        let letter = PeerMessage {
            received: Some(received),
            ..self.letter(from)
        };
        self.post(vec![letter]);
    }

    fn finish(&mut self, writer: checkpoint::Writer) {
        let (env, files) = (self.env.clone(), self.files.clone());
        let work = async move {
            Done::Arrived(transfer::finish(&env, &files, writer).await.map(Box::new))
        };
        self.arrival = Some(self.report("arrival", work, |e| Done::Arrived(Err(e))));
    }

    pub(super) fn done(&mut self, done: Done) -> Vec<Input> {
        match done {
            Done::Failed => vec![],
            Done::Checkpoint(written, bytes) => {
                self.checkpointed(written, bytes);
                vec![]
            }
            Done::Sent(to, whole) => {
                self.sending.remove(&to);
                self.node.pin(!self.sending.is_empty());
                vec![Input::Sent(to, whole)]
            }
            Done::Arrived(Err(e)) => {
                tracing::warn!(error = %e, "a state that came in cannot be used");
                self.incoming = None;
                vec![]
            }
            Done::Arrived(Ok(whole)) => {
                let (half, state) = *whole;
                let Some(incoming) = self.incoming.take() else {
                    return vec![];
                };
                let place = half.place.clone();
                self.arrived = Some((half, state));
                vec![Input::Arrived(incoming.from, incoming.term, place)]
            }
        }
    }

    /// Sends the state as it is now, beside.
    pub(super) fn send_state(&mut self, to: u64, place: SnapshotMetadata) {
        let known = place.peer(to).or_else(|| self.strangers.get(&to)).cloned();
        let (Some(network), Some(peer)) = (&self.network, known) else {
            return drop(self.done.send(Done::Sent(to, false)));
        };
        let (term, index) = (self.node.term(), place.index);
        tracing::info!(to, index, "a member is sent the state");
        let parcel = Parcel {
            network: network.clone(),
            cluster: self.files.cluster,
            from: self.node.id(),
            to: peer,
            term,
            place,
        };
        let (answers, told) = mpsc::channel(16);
        let sending = Sending {
            term,
            index,
            answers,
        };
        if self.sending.insert(to, sending).is_some() {
            return; // the end of the one before is still to come, and begins another
        }
        self.node.pin(true);
        let (env, state) = (self.env.clone(), self.machine.state().stream(&self.env));
        let work = async move { Done::Sent(to, parcel.send(env, state, told).await) };
        self.report("transfer", work, move |_| Done::Sent(to, false))
            .detach();
    }

    /// Puts the state that arrived in place of the one there is, with a log that begins there.
    pub(super) async fn install(&mut self, place: &SnapshotMetadata) -> Result<()> {
        let failed = |e| io_error("write", "the state of another member", e);
        let (half, state) = self.arrived.take().ok_or_else(|| {
            Error::new(ErrorKind::Corrupt, "receive").with_subject("a state that never came")
        })?;
        let next = self.make_segment(0).await.map_err(failed)?;
        half.publish(self.log.newest() + 1).map_err(failed)?;
        self.log.renew(next).map_err(failed)?;
        let former = self.machine.replace(state);
        self.env
            .thread("store discard", async { drop(former) })
            .detach();
        self.next_word = self.env.now();
        tracing::info!(index = place.index, "took over the state of another member");
        Ok(())
    }
}
