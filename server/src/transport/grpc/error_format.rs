//! Encodes the `grpc-status-details-bin` trailer in the format that each client can read. Pure.
//!
//! Services put a bare [`Problem`] there, which is what release 0.1.0 sent. The standard is `google.rpc.Status`. Field 1
//! is a string in the former and an integer in the latter. Google's protobuf libraries skip a field of the wrong type,
//! so they can be sent both. prost rejects it, so no single encoding serves all clients.

use fairlead_proto::v1::Problem;
use http::HeaderMap;
use http::header::USER_AGENT;
use prost::Message;
use tonic::Status;

/// The request metadata with which a client chooses a format: `status` or `problem`.
const FORMAT_HEADER: &str = "fairlead-error-format";
/// User agents of the gRPC libraries whose programs use Google's protobuf libraries.
const TOLERANT_LIBRARIES: [&str; 5] = ["grpc-go", "grpc-python", "grpc-java", "grpc-dotnet", "grpc-c/"];
const PROBLEM_TYPE_URL: &str = "type.googleapis.com/fairlead.v1.Problem";
/// The length in bytes to which the message of an oversized error is cut.
const SHORT_MESSAGE_BYTES: usize = 1_024;

/// The encoding of an error's details.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ErrorFormat {
    /// A bare [`Problem`].
    Problem,
    /// A `google.rpc.Status` whose one detail is the [`Problem`].
    Status,
    /// The code of a `google.rpc.Status` followed by the fields of the [`Problem`], which decodes as either message.
    Combined,
}

/// `google.rpc.Status`.
#[derive(Message)]
struct RpcStatus {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(string, tag = "2")]
    message: String,
    #[prost(message, repeated, tag = "3")]
    details: Vec<Any>,
}

/// `google.protobuf.Any`.
#[derive(Message)]
struct Any {
    #[prost(string, tag = "1")]
    type_url: String,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

impl ErrorFormat {
    /// Returns the format for the client that sent the request `headers`.
    pub(super) fn for_request(headers: &HeaderMap) -> Self {
        let user_agent = headers.get(USER_AGENT).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let has_product = |name: &&str| user_agent.split(' ').any(|product| product.starts_with(name));
        match headers.get(FORMAT_HEADER).map(http::HeaderValue::as_bytes) {
            Some(b"status") => Self::Status,
            Some(b"problem") => Self::Problem,
            // grpcurl prints the details of a status, and never decodes the trailer in another way.
            _ if user_agent.starts_with("grpcurl") => Self::Status,
            _ if user_agent.contains("grpc-") && TOLERANT_LIBRARIES.iter().any(has_product) => Self::Combined,
            _ => Self::Problem,
        }
    }

    /// Rewrites the error in `trailers`, if there is one, in this format and within the client's size limit.
    pub(super) fn rewrite(self, trailers: &mut HeaderMap) {
        let size = error_bytes(trailers);
        if size == 0 || (self == Self::Problem && size <= self.max_bytes()) {
            return;
        }
        let Some(status) = Status::from_header_map(trailers) else { return };
        let mut problem = Problem::decode(status.details()).unwrap_or_default();
        status.message().clone_into(&mut problem.message);
        loop {
            let details = self.encode(status.code(), &problem);
            let written = Status::with_details(status.code(), &problem.message, details.into()).add_header(trailers);
            if written.is_err() || error_bytes(trailers) <= self.max_bytes() || !shorten(&mut problem) {
                return;
            }
        }
    }

    /// Maximum size of an error's trailers. A client replaces a larger error with one of its own: by default, gRPC's
    /// libraries accept 8 KiB of metadata and tonic 16 KiB.
    fn max_bytes(self) -> usize {
        if self == Self::Problem { 15 * 1024 } else { 7 * 1024 }
    }

    fn encode(self, code: tonic::Code, problem: &Problem) -> Vec<u8> {
        if problem.reason.is_empty() {
            return Vec::new();
        }
        let (status, value) = (RpcStatus { code: code.into(), ..RpcStatus::default() }, problem.encode_to_vec());
        match self {
            Self::Problem => value,
            Self::Combined => [status.encode_to_vec(), value].concat(),
            Self::Status => {
                let details = vec![Any { type_url: PROBLEM_TYPE_URL.to_owned(), value }];
                RpcStatus { message: problem.message.clone(), details, ..status }.encode_to_vec()
            }
        }
    }
}

fn error_bytes(trailers: &HeaderMap) -> usize {
    let length = |name| trailers.get(name).map_or(0, http::HeaderValue::len);
    length(Status::GRPC_MESSAGE) + length(Status::GRPC_STATUS_DETAILS)
}

/// Removes some of the text of `problem`. Returns false if there is nothing left to remove.
fn shorten(problem: &mut Problem) -> bool {
    if problem.message.len() > SHORT_MESSAGE_BYTES {
        problem.message.truncate(problem.message.floor_char_boundary(SHORT_MESSAGE_BYTES - 3));
        problem.message.push_str("...");
    } else if problem.causes.is_empty() {
        return problem.key.take().is_some();
    } else {
        problem.causes.truncate(problem.causes.len() / 2);
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::{FieldProblem, ObjectKey};
    use tonic::Code;

    fn rewritten(format: ErrorFormat, problem: &Problem) -> HeaderMap {
        let mut trailers = HeaderMap::new();
        let status = Status::with_details(Code::Unknown, &problem.message, problem.encode_to_vec().into());
        status.add_header(&mut trailers).unwrap();
        format.rewrite(&mut trailers);
        trailers
    }

    fn decode(format: ErrorFormat, trailers: &HeaderMap) -> Problem {
        let status = Status::from_header_map(trailers).unwrap();
        let problem = match format {
            ErrorFormat::Problem => Problem::decode(status.details()),
            ErrorFormat::Combined => Problem::decode(status.details().strip_prefix(&[0x08, 2]).unwrap()),
            ErrorFormat::Status => {
                let standard = RpcStatus::decode(status.details()).unwrap();
                assert_eq!((standard.code, standard.message.as_str()), (2, status.message()));
                Problem::decode(standard.details[0].value.as_slice())
            }
        };
        let problem = problem.unwrap();
        assert_eq!((status.code(), status.message()), (Code::Unknown, problem.message.as_str()));
        problem
    }

    #[test]
    fn chooses_format_by_metadata_and_user_agent() {
        for (user_agent, requested, expected) in [
            ("", "", ErrorFormat::Problem),
            ("tonic/0.14.9", "", ErrorFormat::Problem),
            ("fairlead/0.1.0 tonic/0.14.9", "", ErrorFormat::Problem),
            ("my-grpc-gopher tonic/0.14.9", "", ErrorFormat::Problem),
            ("grpc-node-js/1.12.0", "", ErrorFormat::Problem),
            ("tonic/0.14.9", "status", ErrorFormat::Status),
            ("grpcurl/v1.9.3 grpc-go/1.61.0", "", ErrorFormat::Status),
            ("operator/1 grpc-go/1.61.0", "", ErrorFormat::Combined),
            ("grpc-python/1.86.1 grpc-c/56.0.0 (linux; chttp2)", "other", ErrorFormat::Combined),
            ("grpc-go/1.61.0", "problem", ErrorFormat::Problem),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(USER_AGENT, user_agent.parse().unwrap());
            headers.insert(FORMAT_HEADER, requested.parse().unwrap());
            assert_eq!(ErrorFormat::for_request(&headers), expected, "{user_agent} {requested}");
        }
    }

    #[test]
    fn every_format_keeps_the_problem_and_fits_the_size_limit() {
        let small = Problem {
            reason: "Timeout".into(),
            message: "100% \"ü\"".into(),
            causes: vec![FieldProblem { field: "spec".into(), reason: "r".into(), message: "m".repeat(50) }],
            unknown_outcome: true,
            revision: 300,
            key: Some(ObjectKey::default()),
        };
        let many_causes = Problem { causes: vec![small.causes[0].clone(); 5_000], ..small.clone() };
        let key = Some(ObjectKey { name: "n".repeat(50_000), ..ObjectKey::default() });
        let long_texts = Problem { message: "ü".repeat(50_000), key, ..small.clone() };
        for format in [ErrorFormat::Problem, ErrorFormat::Status, ErrorFormat::Combined] {
            assert_eq!(decode(format, &rewritten(format, &small)), small);
            for large in [&many_causes, &long_texts] {
                let trailers = rewritten(format, large);
                assert!(error_bytes(&trailers) <= format.max_bytes(), "{format:?}");
                let problem = decode(format, &trailers);
                assert_eq!(
                    (problem.reason.as_str(), problem.unknown_outcome, problem.revision),
                    ("Timeout", true, 300)
                );
            }
            assert!(!decode(format, &rewritten(format, &many_causes)).causes.is_empty());
        }
    }

    #[test]
    fn error_without_problem_gets_no_details() {
        let mut trailers = HeaderMap::new();
        Status::unavailable("shutting down").add_header(&mut trailers).unwrap();
        let before = trailers.clone();
        ErrorFormat::Status.rewrite(&mut trailers);
        assert_eq!(trailers, before);
    }
}
