//! Copies the persistent nodes of a ZooKeeper server to a gateway, and compares both trees.

use std::{collections::HashSet, io};

use bytes::Bytes;

use crate::{
    acl,
    client::{Client, Response},
    jute::Encode,
    node::validate_path,
    proto::{Acl, ClientRequest, Error, NewNode, Stat},
};

/// Nodes per round trip. Each can be as large as a request.
const BATCH_NODES: usize = 256;

/// What to do with each node of the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pass {
    /// Check that it can be copied.
    Inspect,
    /// Write it to the target.
    Copy,
    /// Compare it with the target.
    Compare,
}

/// The progress of a pass.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Totals {
    /// Persistent nodes, including the root.
    pub(crate) nodes: u64,
    /// The size of their data.
    pub(crate) bytes: u64,
    /// Ephemeral nodes, which are skipped.
    pub(crate) ephemerals: u64,
    /// Nodes that cannot be copied, or that differ.
    pub(crate) problems: u64,
}

struct NodeSnapshot {
    node: NewNode,
    stat: Stat,
    children: Vec<String>,
}

/// Walks the source's tree, parents first. Calls `progress` after each batch, with its problems.
pub(crate) async fn run(
    pass: Pass,
    source: &mut Client,
    target: &mut Client,
    mut progress: impl FnMut(Totals, &[String]),
) -> io::Result<Totals> {
    for client in [&mut *source, target] {
        client
            .call(ClientRequest::Sync {
                path: "/".to_owned(),
            })
            .await?
            .parse::<String>()?;
    }
    let request_bytes_max = match pass {
        Pass::Inspect => target
            .call(ClientRequest::GetRequestLimit)
            .await?
            .parse::<i32>()? as usize,
        Pass::Copy | Pass::Compare => 0,
    };
    let mut pending = vec!["/".to_owned()];
    let mut totals = Totals::default();
    while !pending.is_empty() {
        let paths = pending.split_off(pending.len().saturating_sub(BATCH_NODES));
        let mut batch = Vec::new();
        let mut problems = Vec::new();
        for (path, snapshot) in paths.iter().zip(read(source, &paths).await?) {
            match snapshot {
                Ok(snapshot) if snapshot.stat.ephemeral_owner != 0 => totals.ephemerals += 1,
                Ok(snapshot) => {
                    totals.nodes += 1;
                    totals.bytes += u64::from(snapshot.stat.data_length.unsigned_abs());
                    pending.extend(snapshot.children.iter().cloned());
                    batch.push(snapshot);
                }
                // The node was deleted after its parent was listed. `Pass::Compare` will report that
                // the parent differs.
                Err(code) if code == Error::NoNode as i32 => {}
                Err(code) => problems.push(format!(
                    "{path}: cannot read the source: {}",
                    describe(code)
                )),
            }
        }
        problems.extend(match pass {
            Pass::Inspect => batch
                .iter()
                .filter_map(|node| inspect(node, request_bytes_max))
                .collect(),
            Pass::Copy => copy(target, &batch).await?,
            Pass::Compare => compare(target, &batch).await?,
        });
        // Keeps the session alive while nothing else is sent to the target.
        target.call(ClientRequest::Ping).await?;
        totals.problems += problems.len() as u64;
        progress(totals, &problems);
    }
    Ok(totals)
}

/// Returns each node, or the error code of reading it.
async fn read(client: &mut Client, paths: &[String]) -> io::Result<Vec<Result<NodeSnapshot, i32>>> {
    let requests = paths.iter().flat_map(|path| {
        [
            ClientRequest::GetData {
                path: path.clone(),
                watch: false,
            },
            ClientRequest::GetAcl { path: path.clone() },
            ClientRequest::GetChildren {
                path: path.clone(),
                watch: false,
            },
        ]
    });
    let responses = client.pipeline(&requests.collect::<Vec<_>>()).await?;
    let parse = |(path, responses): (&String, &[Response])| {
        if let Some(failed) = responses.iter().find(|response| response.header.error != 0) {
            return Ok(Err(failed.header.error));
        }
        let (data, stat): (Option<Bytes>, Stat) = responses[0].parse()?;
        let node = NewNode {
            path: path.clone(),
            data,
            acl: responses[1].parse()?,
            flags: 0,
        };
        let names = responses[2].parse::<Vec<String>>()?.into_iter();
        let children = names.map(|name| format!("{}/{name}", path.trim_end_matches('/')));
        Ok(Ok(NodeSnapshot {
            node,
            stat,
            children: children.filter(|path| path != "/zookeeper").collect(),
        }))
    };
    paths.iter().zip(responses.chunks(3)).map(parse).collect()
}

fn inspect(snapshot: &NodeSnapshot, request_bytes_max: usize) -> Option<String> {
    let node = &snapshot.node;
    let is_hidden =
        |entry: &Acl| entry.identity.scheme == "digest" && entry.identity.id.ends_with(":x");
    let problem = if node.acl.iter().any(is_hidden) {
        "the source hides the password hashes of its ACL; log in as the source's superuser"
    } else if acl::resolve(&node.acl, &[]).is_err() {
        "its ACL is too large or uses a scheme other than world, digest, ip, sasl and x509"
    } else if validate_path(&node.path).is_err() {
        "its path is longer than 128 KiB"
    } else if (0, import_request(snapshot)).to_bytes().len() > request_bytes_max {
        "it is too large; raise gateway.zookeeper.max_request_bytes"
    } else {
        return None;
    };
    Some(format!("{}: {problem}", node.path))
}

fn import_request(snapshot: &NodeSnapshot) -> ClientRequest {
    ClientRequest::Import {
        node: snapshot.node.clone(),
        stat: snapshot.stat,
    }
}

async fn copy(target: &mut Client, batch: &[NodeSnapshot]) -> io::Result<Vec<String>> {
    let responses = target
        .pipeline(&batch.iter().map(import_request).collect::<Vec<_>>())
        .await?;
    let codes = batch
        .iter()
        .zip(responses)
        .map(|(snapshot, response)| (&snapshot.node.path, response.header.error));
    let failed = codes.filter(|(_, code)| *code != 0);
    Ok(failed
        .map(|(path, code)| format!("{path}: cannot write the target: {}", describe(code)))
        .collect())
}

async fn compare(target: &mut Client, batch: &[NodeSnapshot]) -> io::Result<Vec<String>> {
    // The target counts each skipped ephemeral child as deleted: `cversion` is one higher and
    // `num_children` one lower than in the source. Only their sum is comparable.
    let comparable = |stat: Stat| Stat {
        cversion: stat.cversion.wrapping_add(stat.num_children),
        num_children: 0,
        ..stat
    };
    let paths: Vec<_> = batch
        .iter()
        .map(|snapshot| snapshot.node.path.clone())
        .collect();
    let mut problems = Vec::new();
    for (original, copy) in batch.iter().zip(read(target, &paths).await?) {
        let path = &original.node.path;
        let copy = match copy {
            Ok(copy) => copy,
            Err(code) => {
                problems.push(format!(
                    "{path}: cannot read the target: {}",
                    describe(code)
                ));
                continue;
            }
        };
        let parts = [
            ("data", copy.node.data == original.node.data),
            (
                "ACL",
                acl::resolve(&copy.node.acl, &[]) == acl::resolve(&original.node.acl, &[]),
            ),
            ("stat", comparable(copy.stat) == comparable(original.stat)),
        ];
        problems.extend(
            parts
                .iter()
                .find(|(_, equal)| !equal)
                .map(|(part, _)| format!("{path}: the {part} differs")),
        );
        let expected: HashSet<_> = original.children.iter().collect();
        let extra = copy
            .children
            .iter()
            .filter(|child| !expected.contains(child));
        problems.extend(extra.map(|child| format!("{child}: exists only in the target")));
    }
    Ok(problems)
}

fn describe(code: i32) -> String {
    match code {
        _ if code == Error::NoAuth as i32 => {
            "permission denied; log in as the superuser".to_owned()
        }
        _ if code == Error::NoNode as i32 => "no such node".to_owned(),
        _ => format!("ZooKeeper error {code}"),
    }
}
