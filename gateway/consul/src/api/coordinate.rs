//! `/v1/coordinate/*`: distances between regions as measured on the links, and the coordinates of
//! nodes as clients tell them.

use meridian_engine::{Level, View};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    catalog::{Index, Topic},
    decode::{Names, Unknown},
    door::Door,
    http::{Answer, Ask, Refusal, Shown, admitted, read},
    keys::{self, Folded},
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

pub(crate) async fn answer(door: &Door, ask: &Ask, rest: &str) -> Result<Answer, Refusal> {
    match rest {
        "update" => update(door, ask).await,
        "datacenters" => datacenters(door).await,
        "nodes" => nodes(door, ask, None).await,
        rest => {
            nodes(
                door,
                ask,
                Some(rest.strip_prefix("node/").unwrap_or_default()),
            )
            .await
        }
    }
}

/// One coordinate a region, such that the distance from this one is the round trip measured: this
/// region at the origin, each other on an axis of its own (as far as there are axes).
async fn datacenters(door: &Door) -> Result<Answer, Refusal> {
    admitted(door, Level::Serializable).await?;
    let known = door.known();
    let regions = known.iter().enumerate().map(|(n, region)| {
        let mut vec = vec![0.0; DIMENSIONS];
        if region != door.here() {
            let rtt = door.round_trip(region);
            vec[n % DIMENSIONS] = rtt.map_or(0.0, |rtt| rtt.as_secs_f64());
        }
        let coord = Coordinate {
            vec,
            error: 0.1,
            adjustment: 0.0,
            height: 1e-5,
        };
        let node = format!("{}.{region}", door.config.agent);
        serde_json::json!({
            "Datacenter": region, "AreaID": "wan",
            "Coordinates": [NodeCoordinate { node, segment: String::new(), coord }],
        })
    });
    Ok(Answer::json(&regions.collect::<Vec<_>>()))
}

async fn nodes(door: &Door, ask: &Ask, node: Option<&str>) -> Result<Answer, Refusal> {
    let region = door.region(ask)?;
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
        door,
        ask,
        Topic::Coordinates(Folded::new(&region)),
        look,
        |found| {
            if node.is_some() && found.is_empty() {
                return Ok(Answer::empty(http::StatusCode::NOT_FOUND));
            }
            Ok(Answer::json(&found))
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

async fn update(door: &Door, ask: &Ask) -> Result<Answer, Refusal> {
    let update: Update = ask.decoded_as(Unknown::Ignored, Names::AnyCase)?;
    let region = match update.datacenter.as_str() {
        "" => door.region(ask)?,
        named
            if door
                .known()
                .iter()
                .any(|known| known.eq_ignore_ascii_case(named)) =>
        {
            named.to_lowercase()
        }
        _ => return Err(Refusal::internal("No path to datacenter")),
    };
    if update.coord.vec.len() != DIMENSIONS {
        return Err(Refusal::bad("invalid coordinate"));
    }
    let stored = NodeCoordinate {
        node: update.node.clone(),
        segment: update.segment,
        coord: update.coord,
    };
    write(door, |draft| {
        if draft.get(&keys::node(&region, &stored.node)).is_none() {
            // As in Consul: a coordinate of a node that is not there is dropped.
            return Ok(());
        }
        draft.put(
            keys::coordinate(&region, &stored.node),
            super::catalog::encoded(&stored),
        );
        Ok(())
    })
    .await?;
    Ok(Answer::nothing())
}
