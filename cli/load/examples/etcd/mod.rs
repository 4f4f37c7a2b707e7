//! The subset of etcd's API that the benchmarks use.
#![allow(dead_code, reason = "each benchmark uses a subset")]

use tonic::client::Grpc;
use tonic::transport::Channel;

/// Serves as both a `PutRequest` and a single-key `RangeRequest`, since both have the key in field 1.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Request {
    #[prost(bytes = "vec", tag = "1")]
    pub key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub value: Vec<u8>,
}

/// Any response, with all fields ignored.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Response {}

/// Makes a unary call to `path`, such as `/etcdserverpb.KV/Put`.
///
/// # Errors
/// Fails if etcd returns an error or the connection breaks.
pub async fn unary<T, A>(grpc: &mut Grpc<Channel>, path: &'static str, request: T) -> anyhow::Result<A>
where
    T: prost::Message + 'static,
    A: prost::Message + Default + 'static,
{
    grpc.ready().await?;
    let codec = tonic_prost::ProstCodec::<T, A>::default();
    let path = http::uri::PathAndQuery::from_static(path);
    Ok(grpc.unary(tonic::Request::new(request), path, codec).await?.into_inner())
}
