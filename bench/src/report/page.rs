//! The pages of reports, and the tables in them. A page needs no other file and no network.

use std::collections::BTreeMap;

use halfmoon_cluster::LaneTraffic;
use serde::{Deserialize, Serialize};

use crate::benchmark::Results;
use crate::rounds::Overall;

/// The CSS of all pages.
pub(crate) const STYLE: &str = "body{font:15px/1.5 system-ui,sans-serif;max-width:60rem;margin:2rem auto;\
padding:0 1rem;color:#1c2733}table{border-collapse:collapse;width:100%;font-variant-numeric:tabular-nums}\
th,td{padding:.3rem .6rem;border-bottom:1px solid #d8dee6;text-align:right}\
th:first-child,td:first-child,.key{text-align:left}td:first-child{white-space:nowrap}\
h1{font-size:1.5rem}h2{font-size:1.2rem;margin-top:2.5rem}h3{font-size:.95rem;margin:.8rem 0 .2rem}\
ul{padding-left:1.2rem}nav a{margin-right:1rem}.good{color:#0a7d45}.bad{color:#b3261e}\
.plots{display:flex;flex-wrap:wrap;gap:0 20px}figure{margin:0;width:100%}\
@media(min-width:50rem){.half{width:calc(50% - 10px)}}\
svg{width:100%;height:auto}text{font:12px system-ui,sans-serif;fill:#3d4a58}small{color:#5d6b7a}";

/// Figures in rows and columns. The first columns are *keys*: they say what was measured.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Table {
    /// The names of the columns. A column named `range` has the lowest and the highest value of the figure
    /// before it.
    pub columns: Vec<String>,
    /// The number of columns that are keys.
    pub keys: usize,
    /// The rows. Each has a text for each column.
    pub rows: Vec<Vec<String>>,
    /// The measurements behind each row, where the benchmark has rounds.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rounds: Vec<RoundFigures>,
}

/// The value of each round, by the name of the figure.
pub type RoundFigures = BTreeMap<String, Vec<f64>>;

/// Where the figures came from.
#[derive(Clone, Debug, Serialize)]
pub struct Provenance {
    /// The version of the program.
    pub version: String,
    /// The profile with which this program was built, such as `release`.
    pub profile: &'static str,
    /// When the figures were measured, in UTC.
    pub date: String,
    /// The kernel and the processors.
    pub host: String,
    /// How records and values travelled.
    pub transport: String,
    /// The traffic of each transport, if it is known.
    pub carried: Option<LaneTraffic>,
    /// The nodes of a cluster that runs elsewhere, and the ways between them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cluster: Vec<Table>,
    /// What an acknowledgement means.
    pub durability: String,
    /// The load, and how long it lasted.
    pub load: String,
    /// What has spoilt all figures.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

impl Table {
    /// A table with these columns.
    pub(crate) fn new(keys: &[&str], figures: &[&str], rows: Vec<Vec<String>>) -> Self {
        let columns = keys.iter().chain(figures).map(|name| (*name).to_owned()).collect();
        Self { columns, keys: keys.len(), rows, rounds: Vec::new() }
    }

    /// Adds the measurements behind the rows, in their order.
    pub(crate) fn with_rounds<'a>(self, rows: impl IntoIterator<Item = &'a Overall>) -> Self {
        Self { rounds: rows.into_iter().map(|overall| overall.rounds.clone()).collect(), ..self }
    }

    /// The table for a terminal.
    #[must_use]
    pub fn text(&self) -> String {
        let width = |column: usize| {
            let cells = self.rows.iter().filter_map(|row| row.get(column));
            let longest = cells.map(|cell| cell.chars().count()).max().unwrap_or_default();
            longest.max(self.columns[column].chars().count())
        };
        let widths: Vec<usize> = (0..self.columns.len()).map(width).collect();

        let mut text = String::new();
        for row in std::iter::once(&self.columns).chain(&self.rows) {
            let mut line = String::new();
            for (column, (cell, width)) in row.iter().zip(&widths).enumerate() {
                let is_key = column < self.keys;
                line +=
                    &if is_key { format!("{cell:<width$}  ") } else { format!("{cell:>width$}  ") };
            }
            text += line.trim_end();
            text.push('\n');
        }
        text
    }

    /// The table as CSV.
    #[must_use]
    pub fn csv(&self) -> String {
        let quoted = |cell: &String| match cell.contains([',', '"', '\n']) {
            true => format!("\"{}\"", cell.replace('"', "\"\"")),
            false => cell.clone(),
        };

        let mut text = String::new();
        for row in std::iter::once(&self.columns).chain(&self.rows) {
            let cells: Vec<String> = row.iter().map(quoted).collect();
            text += &cells.join(",");
            text.push('\n');
        }
        text
    }

    pub(crate) fn html(&self) -> String {
        let mut html = "<table>".to_owned();
        html += &self.html_row("th", &self.columns);
        for row in &self.rows {
            html += &self.html_row("td", row);
        }
        html + "</table>"
    }

    /// A row whose cells have this tag.
    fn html_row(&self, tag: &str, cells: &[String]) -> String {
        let mut html = "<tr>".to_owned();
        for (column, cell) in cells.iter().enumerate() {
            let class = if column < self.keys { " class='key'" } else { "" };
            html += &format!("<{tag}{class}>{}</{tag}>", escape(cell));
        }
        html + "</tr>"
    }
}

/// A whole page: first the plots of each benchmark with a summary, then all figures, and at the end where the
/// figures come from.
#[must_use]
pub fn page(title: &str, benchmarks: &[Results], provenance: &Provenance) -> String {
    let mut page = head(title) + &provenance.warning_html();

    // With one benchmark, the title of the page is enough.
    let has_sections = benchmarks.len() != 1;
    if has_sections {
        page += "<nav>";
        for Results { name, .. } in benchmarks {
            page += &format!("<a href='#{name}'>{name}</a>");
        }
        page += "<a href='#figures'>all figures</a></nav>";
    }

    for Results { name, title, plots, summary, .. } in benchmarks {
        if has_sections {
            page += &format!("<h2 id='{name}'>{}</h2>", escape(title));
        }
        page += &format!("<div class='plots'>{plots}</div><ul>");
        for line in summary {
            let class = if line.starts_with("warning") { " class='bad'" } else { "" };
            page += &format!("<li{class}>{}</li>", escape(line));
        }
        page += "</ul>";
    }

    page += "<h2 id='figures'>All figures</h2>";
    for Results { title, table, load, .. } in benchmarks {
        let title = if has_sections { escape(title) } else { String::new() };
        let (table, load) = (table.html(), escape(load));
        page += &format!("<h3>{title}</h3>{table}<p><small>{load}</small></p>");
    }
    page + &provenance.html() + "</html>\n"
}

/// The beginning of a page.
pub(crate) fn head(title: &str) -> String {
    format!(
        "<!doctype html><html lang=en><meta charset=utf-8>\
         <meta name=viewport content='width=device-width'><title>{0}</title><style>{STYLE}</style>\
         <h1>{0}</h1>",
        escape(title)
    )
}

impl Provenance {
    /// A paragraph with the warning, if there is one.
    pub(crate) fn warning_html(&self) -> String {
        let html = |warning: &String| format!("<p class='bad'>warning: {}</p>", escape(warning));
        self.warning.as_ref().map(html).unwrap_or_default()
    }

    /// The end of a page.
    pub(crate) fn html(&self) -> String {
        let Self {
            version,
            profile,
            date,
            host,
            transport,
            carried,
            cluster,
            durability,
            load,
            ..
        } = self;
        // The traffic only says something if it shows how much of it used RDMA.
        let carried = carried.filter(|carried| carried.rdma_bytes > 0);
        let carried =
            carried.map_or_else(String::new, |carried| format!(" · {}", carried.described()));
        let text = format!(
            "{version}, profile {profile} · {date} · {host} · transport {transport}{carried} · \
             durability {durability} · {load}"
        );

        let heading = if cluster.is_empty() { "" } else { "<h2 id='cluster'>The cluster</h2>" };
        let tables: Vec<String> = cluster.iter().map(Table::html).collect();
        format!("{heading}{}<p><small>{}</small></p>", tables.join("<p></p>"), escape(&text))
    }
}

/// Escapes a text for HTML.
pub(crate) fn escape(text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    text.replace('"', "&quot;").replace('\'', "&#39;")
}

/// Formats a number with at most three decimal places. Larger numbers get fewer: `0.214`, `4.52`, `35700`.
pub(crate) fn digits(value: f64) -> String {
    let places = match value.abs() {
        size if size >= 100.0 || size == 0.0 => 0,
        size if size >= 10.0 => 1,
        size if size >= 1.0 => 2,
        _ => 3,
    };
    format!("{value:.places$}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::plot::tests::assert_well_formed;

    #[test]
    fn a_table_can_be_text_csv_and_html() {
        let row = ["a,b".to_owned(), "7".to_owned()].to_vec();
        let table = Table::new(&["name"], &["calls/s"], vec![row]);
        assert_eq!(table.text(), "name  calls/s\na,b         7\n");
        assert_eq!(table.csv(), "name,calls/s\n\"a,b\",7\n");
        assert_well_formed(&table.html());
    }

    #[test]
    fn larger_numbers_have_fewer_decimal_places() {
        let all = [0.0, 0.2137, 4.518, 61.34, 133.4, 35_700.2].map(digits);
        assert_eq!(all, ["0", "0.214", "4.52", "61.3", "133", "35700"]);
    }
}
