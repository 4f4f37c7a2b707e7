//! Converts Raft's requests and responses to and from the messages of the peer protocol. Pure.

use crate::storage::codec;
use crate::storage::raft_types::{TypeConfig, Vote};
use fairlead_proto::internal::v1::append_response::Result as WireResult;
use fairlead_proto::internal::v1::{self as wire, PeerHeader};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, ConflictHint, VoteRequest, VoteResponse};
use tonic::Status;

pub(in crate::raft) fn required_vote(vote: Option<&wire::Vote>) -> Result<Vote, Status> {
    vote.map(codec::decode_vote).ok_or_else(|| Status::invalid_argument("missing vote"))
}

pub(in crate::raft) fn encode_vote_request(request: &VoteRequest<TypeConfig>, header: PeerHeader) -> wire::VoteRequest {
    wire::VoteRequest {
        vote: Some(codec::encode_vote(&request.vote)),
        last_log_id: request.last_log_id.as_ref().map(codec::encode_log_id),
        header: Some(header),
        leadership_transfer: request.leadership_transfer_from.is_some(),
        transferred_by: request.leadership_transfer_from.as_ref().map(codec::encode_vote),
    }
}

/// Decodes a request to a member that holds `own_vote`.
pub(in crate::raft) fn decode_vote_request(
    request: &wire::VoteRequest,
    own_vote: Vote,
) -> Result<VoteRequest<TypeConfig>, Status> {
    // Members up to 0.4.0 do not say whose leadership they take over.
    let transferred_by = request.transferred_by.as_ref().map_or(own_vote, codec::decode_vote);
    Ok(VoteRequest {
        vote: required_vote(request.vote.as_ref())?,
        last_log_id: request.last_log_id.as_ref().map(codec::decode_log_id),
        leadership_transfer_from: request.leadership_transfer.then_some(transferred_by),
    })
}

pub(in crate::raft) fn encode_vote_response(response: &VoteResponse<TypeConfig>) -> wire::VoteResponse {
    wire::VoteResponse {
        vote: Some(codec::encode_vote(&response.vote)),
        granted: response.vote_granted,
        last_log_id: response.last_log_id.as_ref().map(codec::encode_log_id),
    }
}

pub(in crate::raft) fn decode_vote_response(response: &wire::VoteResponse) -> Result<VoteResponse<TypeConfig>, Status> {
    Ok(VoteResponse {
        vote: required_vote(response.vote.as_ref())?,
        vote_granted: response.granted,
        last_log_id: response.last_log_id.as_ref().map(codec::decode_log_id),
    })
}

pub(in crate::raft) fn encode_append_request(
    request: &AppendEntriesRequest<TypeConfig>,
    header: PeerHeader,
) -> wire::AppendRequest {
    wire::AppendRequest {
        vote: Some(codec::encode_vote(&request.vote)),
        prev_log_id: request.prev_log_id.as_ref().map(codec::encode_log_id),
        entries: request.entries.iter().map(codec::encode_entry).collect(),
        leader_commit: request.leader_commit.as_ref().map(codec::encode_log_id),
        header: Some(header),
    }
}

pub(in crate::raft) fn decode_append_request(
    request: wire::AppendRequest,
) -> Result<AppendEntriesRequest<TypeConfig>, Status> {
    let entries: Result<Vec<_>, _> = request.entries.into_iter().map(codec::decode_entry).collect();
    let entries = entries.map_err(|error| Status::invalid_argument(error.to_string()))?;
    let prev_log_id = request.prev_log_id.as_ref().map(codec::decode_log_id);
    // openraft assumes that entries are contiguous and would append them with a gap.
    let first = prev_log_id.map_or(0, |prev| prev.index + 1);
    if let Some((expected, entry)) = (first..).zip(&entries).find(|(expected, entry)| entry.log_id.index != *expected) {
        return Err(Status::invalid_argument(format!(
            "gap in the log: received entry {}, expected {expected}",
            entry.log_id.index
        )));
    }
    Ok(AppendEntriesRequest {
        vote: required_vote(request.vote.as_ref())?,
        prev_log_id,
        entries,
        leader_commit: request.leader_commit.as_ref().map(codec::decode_log_id),
    })
}

pub(in crate::raft) fn encode_append_response(result: AppendResult<TypeConfig>) -> wire::AppendResponse {
    let mut response = wire::AppendResponse::default();
    response.result = Some(match result {
        Ok(Some(id)) => WireResult::PartialSuccess(codec::encode_log_id(&id)),
        Ok(None) => WireResult::Success(true),
        Err(AppendError::HigherVote(vote)) => WireResult::HigherVote(codec::encode_vote(&vote)),
        Err(AppendError::Conflict { log_id, hint }) => {
            let samples = hint.map(|hint| hint.log_ids).unwrap_or_default();
            response.conflict_log_id = Some(codec::encode_log_id(&log_id));
            response.hint_first = samples.first().map(codec::encode_log_id);
            response.hint_last = samples.last().map(codec::encode_log_id);
            WireResult::Conflict(true)
        }
    });
    response
}

pub(in crate::raft) fn decode_append_response(
    response: &wire::AppendResponse,
) -> Result<AppendResult<TypeConfig>, Status> {
    match (&response.result, &response.conflict_log_id) {
        (Some(WireResult::PartialSuccess(id)), _) => Ok(Ok(Some(codec::decode_log_id(id)))),
        (Some(WireResult::Success(_)), _) => Ok(Ok(None)),
        (Some(WireResult::HigherVote(vote)), _) => Ok(Err(AppendError::HigherVote(codec::decode_vote(vote)))),
        (Some(WireResult::Conflict(_)), Some(id)) => {
            Ok(Err(AppendError::Conflict { log_id: codec::decode_log_id(id), hint: decode_hint(response) }))
        }
        _ => Err(Status::invalid_argument("the append response contains no result")),
    }
}

/// Returns `None` for a member that sends no hints. An empty hint would mean that its log is empty.
fn decode_hint(response: &wire::AppendResponse) -> Option<ConflictHint<TypeConfig>> {
    let first = codec::decode_log_id(&response.hint_first?);
    let last = codec::decode_log_id(&response.hint_last?);
    let samples = if first == last { vec![last] } else { vec![first, last] };
    Some(ConflictHint::new(samples))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vote(term: u64) -> Vote {
        codec::decode_vote(&wire::Vote { term, node_id: 1, committed: true })
    }

    #[test]
    fn transfer_names_its_leader_unless_the_candidate_is_of_an_earlier_release() {
        let transferred_by = |request: &_| decode_vote_request(request, vote(5)).unwrap().leadership_transfer_from;
        let mut request = VoteRequest::new(vote(6), None);
        assert_eq!(transferred_by(&encode_vote_request(&request, PeerHeader::default())), None);

        request.leadership_transfer_from = Some(vote(4));
        let mut encoded = encode_vote_request(&request, PeerHeader::default());
        assert!(encoded.leadership_transfer);
        assert_eq!(transferred_by(&encoded), Some(vote(4)));
        encoded.transferred_by = None;
        assert_eq!(transferred_by(&encoded), Some(vote(5)));
    }

    #[test]
    fn conflict_keeps_the_ends_of_its_hint() {
        let id = |index| codec::decode_log_id(&wire::LogId { term: 1, node_id: 1, index });
        let conflict = |samples: Option<Vec<u64>>| {
            let hint = samples.map(|samples| ConflictHint::new(samples.into_iter().map(id).collect()));
            Err(AppendError::Conflict { log_id: id(9), hint })
        };
        for (sent, received) in [(None, None), (Some(vec![3]), Some(vec![3])), (Some(vec![3, 5, 7]), Some(vec![3, 7]))]
        {
            assert_eq!(decode_append_response(&encode_append_response(conflict(sent))).unwrap(), conflict(received));
        }
    }
}
