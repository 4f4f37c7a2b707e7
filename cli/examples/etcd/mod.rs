//! etcd's API, as far as the load programs use it.
#![allow(dead_code, reason = "each program uses a part")]

use tonic::client::Grpc;
use tonic::transport::Channel;

/// `PutRequest`, and `RangeRequest` for one key, as far as they are used: both have the key first.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Request {
    #[prost(bytes = "vec", tag = "1")]
    pub key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub value: Vec<u8>,
}

/// Any answer; nothing of it is read.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Answer {}

/// Asks for something, such as `KV/Put`, by its whole path.
///
/// # Errors
/// etcd's, or the connection's.
pub async fn ask<T, A>(grpc: &mut Grpc<Channel>, path: &'static str, request: T) -> anyhow::Result<A>
where
    T: prost::Message + 'static,
    A: prost::Message + Default + 'static,
{
    grpc.ready().await?;
    let codec = tonic_prost::ProstCodec::<T, A>::default();
    let path = http::uri::PathAndQuery::from_static(path);
    Ok(grpc.unary(tonic::Request::new(request), path, codec).await?.into_inner())
}
