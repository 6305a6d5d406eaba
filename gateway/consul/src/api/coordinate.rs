//! `/v1/coordinate/*`: distances between regions as measured on the links, and the coordinates of
//! nodes as clients tell them.

use meridian_engine::{Level, View};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    catalog::{Index, Topic},
    decode::{Names, Unknown},
    door::Store,
    http::{Response, Request, ApiError, Shown, admitted, read},
    keys::{self, Lowercase},
    write::write,
};

/// What is stored and shown of a node.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct NodeCoordinate {
    node: String,
    segment: String,
    coord: Coordinate,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Coordinate {
    vec: Vec<f64>,
    error: f64,
    adjustment: f64,
    height: f64,
}

/// The dimensions of a coordinate.
const DIMENSIONS: usize = 8;

pub(crate) async fn answer(store: &Store, request: &Request, rest: &str) -> Result<Response, ApiError> {
    match rest {
        "update" => update(store, request).await,
        "datacenters" => datacenters(store).await,
        "nodes" => nodes(store, request, None).await,
        rest => {
            nodes(
                store,
                request,
                Some(rest.strip_prefix("node/").unwrap_or_default()),
            )
            .await
        }
    }
}

/// One coordinate a region, such that the distance from this one is the round trip measured: this
/// region at the origin, each other on an axis of its own (as far as there are axes).
async fn datacenters(store: &Store) -> Result<Response, ApiError> {
    admitted(store, Level::Serializable).await?;
    let known = store.known_regions();
    let regions = known.iter().enumerate().map(|(n, region)| {
        let mut vec = vec![0.0; DIMENSIONS];
        if region != store.region() {
            let rtt = store.round_trip(region);
            vec[n % DIMENSIONS] = rtt.map_or(0.0, |rtt| rtt.as_secs_f64());
        }
        let coord = Coordinate {
            vec,
            error: 0.1,
            adjustment: 0.0,
            height: 1e-5,
        };
        let node = format!("{}.{region}", store.config.agent);
        serde_json::json!({
            "Datacenter": region, "AreaID": "wan",
            "Coordinates": [NodeCoordinate { node, segment: String::new(), coord }],
        })
    });
    Ok(Response::json(&regions.collect::<Vec<_>>()))
}

async fn nodes(store: &Store, request: &Request, node: Option<&str>) -> Result<Response, ApiError> {
    let region = store.request_region(request)?;
    let look = |index: &Index, _: &View| {
        let of = index.region(&region);
        let all = of.into_iter().flat_map(|of| of.coordinates());
        let wanted = all.filter(|(of, _)| node.is_none_or(|node| node.eq_ignore_ascii_case(of)));
        let wanted: Vec<_> = wanted
            .map(|(_, value)| (**value).clone())
            .collect::<Vec<Value>>();
        let at = of.map_or(index.floor(), |of| of.coordinates_index());
        Ok(Shown {
            index: at,
            found: !wanted.is_empty(),
            what: wanted,
        })
    };
    read(
        store,
        request,
        Topic::Coordinates(Lowercase::new(&region)),
        look,
        |found| {
            if node.is_some() && found.is_empty() {
                return Ok(Response::empty(http::StatusCode::NOT_FOUND));
            }
            Ok(Response::json(&found))
        },
    )
    .await
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Update {
    datacenter: String,
    node: String,
    segment: String,
    coord: Coordinate,
}

async fn update(store: &Store, request: &Request) -> Result<Response, ApiError> {
    let update: Update = request.decoded_as(Unknown::Ignored, Names::AnyCase)?;
    let region = match update.datacenter.as_str() {
        "" => store.request_region(request)?,
        named
            if store
                .known_regions()
                .iter()
                .any(|known| known.eq_ignore_ascii_case(named)) =>
        {
            named.to_lowercase()
        }
        _ => return Err(ApiError::internal("No path to datacenter")),
    };
    if update.coord.vec.len() != DIMENSIONS {
        return Err(ApiError::bad_request("invalid coordinate"));
    }
    let stored = NodeCoordinate {
        node: update.node.clone(),
        segment: update.segment,
        coord: update.coord,
    };
    write(store, |draft| {
        if draft.get(&keys::node(&region, &stored.node)).is_none() {
            // As in Consul: a coordinate of a node that is not there is dropped.
            return Ok(());
        }
        draft.put(
            keys::coordinate(&region, &stored.node),
            super::catalog::to_json(&stored),
        );
        Ok(())
    })
    .await?;
    Ok(Response::ok())
}
