//! Asking a site's hub to move the home, and what it says meanwhile.

use anyhow::{Context, Result, bail};
use clap::Args;

use super::lines::Line;
use crate::{Exit, show_error, show, status::fetch, wire::AskedMove as MoveQuery};

/// Which hub is asked.
#[derive(Args)]
pub(super) struct At {
    #[command(flatten)]
    pub(super) admin: fetch::AdminClient,
    /// Print one JSON object per line
    #[arg(long)]
    pub(super) json: bool,
}

impl At {
    /// Asks, and hands over each line until the one that ends it.
    pub(super) fn each(
        &self,
        asked: &MoveQuery,
        each: &mut (dyn FnMut(Line) -> Result<()> + Send),
    ) -> Result<Exit> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let path = format!("/move?{}", asked.query());
        let mut ended = None;
        let json = self.json;
        let mut take = |text: &str| {
            let line: Line = serde_json::from_str(text)
                .with_context(|| format!("the hub says what this release does not know: {text}"))?;
            ended = line.outcome().or(ended);
            if json {
                show(text);
                return Ok(());
            }
            each(line)
        };
        runtime.block_on(fetch::lines(&self.admin, &path, &mut take))?;
        match ended {
            Some(outcome) => Ok(outcome),
            None => bail!(
                "the hub stopped telling; what it was asked for may go on: look at {}/move.json",
                self.admin
            ),
        }
    }

    /// Asks, and shows each line.
    pub(super) fn shown(&self, asked: &MoveQuery) -> Result<Exit> {
        self.each(asked, &mut |line| {
            match line.text_for_people() {
                Ok(text) => show(&text),
                Err(why) => show_error(&why),
            }
            Ok(())
        })
    }
}
