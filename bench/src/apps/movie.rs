//! Movie reviews, in fourteen functions, as in the evaluation of the Halfmoon paper (SOSP '23).
//!
//! ```text
//! movie ─┬─ movie_page ─┬─ movie_find       the number of the movie with a title
//!        │              ├─ movie_info, movie_plot, movie_cast
//!        │              └─ movie_reviews    the newest reviews, and the average
//!        ├─ movie_mine                      the newest reviews of a user
//!        └─ movie_review ─┬─ movie_find, movie_user, movie_text, movie_stamp   all at once
//!                         ├─ movie_list, movie_list_mine   only without transactions
//!                         └┄ order          asynchronous: runs once for each review
//! ```

use std::collections::BTreeMap;

use halfmoon::{App, Ctx, Error, Function, Result, json as handler};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{
    Application, Choice, Feed, Functions, GROUPS, Inspect, Objects, Populate, State, declare,
    spawn_order, with_typed_rows,
};
use crate::apps::audit::{Change, ClientAnswers, Findings, check_changes, check_rows};
use crate::apps::travel::PAUSE_IN_CHANGE;
use crate::random::{pick, random_from};

/// The number of movies: one for each group.
const MOVIES: u32 = GROUPS;
/// The number of users: four for each group.
const USERS: u32 = 4 * GROUPS;
/// The length to which reviews are cut, in characters.
const TEXT_MAX: usize = 2000;
/// The value of `Row::numbers` for a review that is in no list yet.
const NOT_LISTED: [u32; 2] = [0; 2];
/// In the usual mix, one in this many requests writes a review.
const REVIEW_EVERY: u64 = 10;

/// The table with the number of each movie, by title.
const TITLES: &str = "movie_titles";
/// The table with the info, the plot and the cast of each movie.
const ABOUT: &str = "movie_about";
/// The table with the number of each user, by name.
const USER_NAMES: &str = "movie_users";
/// The table with each movie's list of reviews.
const MOVIE_REVIEWS: &str = "movie_boards";
/// The table with each user's list of reviews.
const USER_REVIEWS: &str = "movie_users_boards";
/// The table of reviews, by id.
const REVIEWS: &str = "movie_reviews";

/// The application.
#[derive(Clone, Copy, Debug)]
pub struct Movie;

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
enum Request {
    Page { title: String },
    Mine { user: u32 },
    Review(Review),
}

#[derive(Debug, Serialize, Deserialize)]
struct Review {
    id: String,
    title: String,
    user: String,
    text: String,
    stars: u32,
    /// Whether the review is written in one transaction.
    atomic: bool,
}

/// The reviews of a movie.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct MovieReviews {
    newest: Feed,
    /// The stars of all reviews together.
    stars: u32,
}

/// A review that was written.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Row {
    movie: u32,
    user: u32,
    stars: u32,
    text: String,
    stamp: Stamp,
    /// The review's number in the movie's list, and its number in the user's list.
    numbers: [u32; 2],
}

/// The unique id and the time of a review.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Stamp {
    uuid: String,
    ns: u64,
}

/// Adds the tables and functions to an application.
pub(crate) fn add_to(app: App) -> App {
    app.table(declare(TITLES))
        .table(declare(ABOUT))
        .table(declare(USER_NAMES))
        .table(declare(MOVIE_REVIEWS).transactional())
        .table(declare(USER_REVIEWS).transactional())
        .table(declare(REVIEWS).transactional())
        .function("movie", handler(movie))
        .function_with(Function::new("movie_page", handler(page)).read_only())
        .function_with(Function::new("movie_find", handler(find)).read_only())
        .function_with(Function::new("movie_info", handler(info)).read_only())
        .function_with(Function::new("movie_plot", handler(plot)).read_only())
        .function_with(Function::new("movie_cast", handler(cast)).read_only())
        .function_with(Function::new("movie_reviews", handler(reviews)).read_only())
        .function_with(Function::new("movie_mine", handler(mine)).read_only())
        .function_with(Function::new("movie_user", handler(user)).read_only())
        .function("movie_text", handler(text))
        .function("movie_stamp", handler(stamp))
        .function("movie_review", handler(review))
        .function("movie_list", handler(list))
        .function("movie_list_mine", handler(list_mine))
        .function("movie_populate", handler(populate))
        .function_with(Function::new("movie_inspect", handler(inspect)).read_only())
}

fn movie(ctx: &mut Ctx, request: Request) -> Result<Value> {
    match request {
        Request::Page { title } => ctx.call_json("movie_page", &title),
        Request::Mine { user } => ctx.call_json("movie_mine", &user),
        Request::Review(review) => ctx.call_json("movie_review", &review),
    }
}

fn page(ctx: &mut Ctx, title: String) -> Result<Value> {
    let movie: Option<u32> = ctx.call_json("movie_find", &title)?;
    let Some(movie) = movie else { return Ok(Value::Null) };
    let info: Value = ctx.call_json("movie_info", &movie)?;
    let plot: Value = ctx.call_json("movie_plot", &movie)?;
    let cast: Value = ctx.call_json("movie_cast", &movie)?;
    let reviews: Value = ctx.call_json("movie_reviews", &movie)?;
    Ok(json!({ "info": info, "plot": plot, "cast": cast, "reviews": reviews }))
}

fn find(ctx: &mut Ctx, title: String) -> Result<Option<u32>> {
    ctx.read_json(TITLES, title)
}

fn info(ctx: &mut Ctx, movie: u32) -> Result<Option<Value>> {
    ctx.read_json(ABOUT, format!("info-{movie}"))
}

fn plot(ctx: &mut Ctx, movie: u32) -> Result<Option<Value>> {
    ctx.read_json(ABOUT, format!("plot-{movie}"))
}

fn cast(ctx: &mut Ctx, movie: u32) -> Result<Option<Value>> {
    ctx.read_json(ABOUT, format!("cast-{movie}"))
}

fn reviews(ctx: &mut Ctx, movie: u32) -> Result<Value> {
    let reviews: MovieReviews =
        ctx.read_json(MOVIE_REVIEWS, movie.to_string())?.unwrap_or_default();
    let newest = read_newest(ctx, &reviews.newest)?;
    let average = f64::from(reviews.stars) / f64::from(reviews.newest.count.max(1));
    Ok(json!({ "average": average, "newest": newest }))
}

fn mine(ctx: &mut Ctx, user: u32) -> Result<Vec<Row>> {
    let reviews: Feed = ctx.read_json(USER_REVIEWS, user.to_string())?.unwrap_or_default();
    read_newest(ctx, &reviews)
}

/// Reads the newest reviews of a list.
fn read_newest(ctx: &mut Ctx, list: &Feed) -> Result<Vec<Row>> {
    let mut reviews = Vec::with_capacity(list.newest.len());
    for id in &list.newest {
        reviews.extend(ctx.read_json(REVIEWS, id)?);
    }
    Ok(reviews)
}

/// Returns the number of the user with this name.
fn user(ctx: &mut Ctx, name: String) -> Result<Option<u32>> {
    ctx.read_json(USER_NAMES, name)
}

/// Removes needless spaces from the text of a review, and cuts it if it is too long.
fn text(_: &mut Ctx, text: String) -> Result<String> {
    let words: Vec<&str> = text.split_whitespace().collect();
    Ok(words.join(" ").chars().take(TEXT_MAX).collect())
}

fn stamp(ctx: &mut Ctx, (): ()) -> Result<Stamp> {
    Ok(Stamp { uuid: ctx.uuid()?.to_string(), ns: ctx.now_ns()? })
}

/// Writes a review, and answers with its row. If there is no such movie or user, there is no row.
fn review(ctx: &mut Ctx, input: Review) -> Result<Value> {
    let Review { id, title, user, text, stars, atomic } = input;
    let inputs = [
        ("movie_find", json!(title)),
        ("movie_user", json!(user)),
        ("movie_text", json!(text)),
        ("movie_stamp", Value::Null),
    ];

    let mut pending = Vec::with_capacity(inputs.len());
    for (function, argument) in inputs {
        pending.push(ctx.begin_call(function, argument.to_string())?);
    }

    let answers = ctx.join_all(pending)?.into_iter().collect::<Result<Vec<_>>>()?;
    let [movie, user, text, stamp] = answers.as_slice() else {
        return Err(Error::app("four calls have four results"));
    };

    let (Some(movie), Some(user)) = (movie.json()?, user.json()?) else {
        return Ok(json!({ "row": null }));
    };

    let (text, stamp) = (text.json()?, stamp.json()?);
    let row = Row { movie, user, stars, text, stamp, numbers: NOT_LISTED };
    let row = if atomic { in_transaction(ctx, &id, &row)? } else { one_by_one(ctx, &id, row)? };
    spawn_order(ctx, &id)?;
    Ok(json!({ "row": row }))
}

/// Writes the review and both lists in one transaction.
fn in_transaction(ctx: &mut Ctx, id: &str, row: &Row) -> Result<Row> {
    let (movie, user) = (row.movie.to_string(), row.user.to_string());
    ctx.transaction(|txn| {
        let mut of_movie: MovieReviews = txn.read_json(MOVIE_REVIEWS, &movie)?.unwrap_or_default();
        let mut of_user: Feed = txn.read_json(USER_REVIEWS, &user)?.unwrap_or_default();
        of_movie.stars += row.stars;
        let numbers = [of_movie.newest.add(id), of_user.add(id)];

        txn.write_json(MOVIE_REVIEWS, &movie, &of_movie)?;
        txn.write_json(USER_REVIEWS, &user, &of_user)?;
        let row = Row { numbers, ..row.clone() };
        txn.write_json(REVIEWS, id, &row)?;
        Ok(row)
    })
}

/// Adds the review to one list, and then to the other, as programs without transactions do.
fn one_by_one(ctx: &mut Ctx, id: &str, mut row: Row) -> Result<Row> {
    let Row { movie, user, stars, .. } = row;
    let in_movie =
        ctx.call_json("movie_list", &Entry { id: id.to_owned(), number: movie, stars })?;
    // The pause makes it likely that a kill hits between the two changes.
    std::thread::sleep(PAUSE_IN_CHANGE);
    let in_user =
        ctx.call_json("movie_list_mine", &Entry { id: id.to_owned(), number: user, stars })?;

    row.numbers = [in_movie, in_user];
    ctx.write_json(REVIEWS, id, &row)?;
    Ok(row)
}

/// A review that is to be added to a list.
#[derive(Debug, Serialize, Deserialize)]
struct Entry {
    id: String,
    /// The number of the movie or the user that owns the list.
    number: u32,
    stars: u32,
}

/// Adds a review to the list of a movie. Returns the review's number in that list.
fn list(ctx: &mut Ctx, entry: Entry) -> Result<u32> {
    let movie = entry.number.to_string();
    let mut reviews: MovieReviews = ctx.read_json(MOVIE_REVIEWS, &movie)?.unwrap_or_default();
    reviews.stars += entry.stars;
    let number = reviews.newest.add(&entry.id);
    ctx.write_json(MOVIE_REVIEWS, movie, &reviews)?;
    Ok(number)
}

/// Adds a review to the list of a user. Returns the review's number in that list.
fn list_mine(ctx: &mut Ctx, entry: Entry) -> Result<u32> {
    let user = entry.number.to_string();
    let mut reviews: Feed = ctx.read_json(USER_REVIEWS, &user)?.unwrap_or_default();
    let number = reviews.add(&entry.id);
    ctx.write_json(USER_REVIEWS, user, &reviews)?;
    Ok(number)
}

fn title(movie: u32) -> String {
    format!("The Crossing, Part {}", movie + 1)
}

fn name(user: u32) -> String {
    format!("viewer-{user}")
}

fn populate(ctx: &mut Ctx, input: Populate) -> Result<()> {
    for movie in input.objects(MOVIES) {
        let info =
            json!({ "title": title(movie), "year": 1960 + movie % 60, "minutes": 80 + movie });
        let plot = "A ferry leaves at dawn, and somebody on board has sold the last seat twice. ";
        let cast: Vec<String> = (0..5).map(|role| format!("Player {}", movie * 5 + role)).collect();
        ctx.write_json(TITLES, title(movie), &movie)?;
        ctx.write_json(ABOUT, format!("info-{movie}"), &info)?;
        ctx.write_json(ABOUT, format!("plot-{movie}"), &plot.repeat(5))?;
        ctx.write_json(ABOUT, format!("cast-{movie}"), &cast)?;
        ctx.write_json(MOVIE_REVIEWS, movie.to_string(), &MovieReviews::default())?;
    }

    for user in input.objects(USERS) {
        ctx.write_json(USER_NAMES, name(user), &user)?;
        ctx.write_json(USER_REVIEWS, user.to_string(), &Feed::default())?;
    }
    Ok(())
}

fn inspect(ctx: &mut Ctx, input: Inspect) -> Result<State> {
    let lists = [
        Objects { kind: "movies", table: MOVIE_REVIEWS, count: MOVIES },
        Objects { kind: "users", table: USER_REVIEWS, count: USERS },
    ];
    input.read(ctx, REVIEWS, &lists)
}

impl Application for Movie {
    fn name(&self) -> &'static str {
        "movie"
    }

    fn tables(&self) -> Vec<&'static str> {
        vec![TITLES, ABOUT, USER_NAMES, MOVIE_REVIEWS, USER_REVIEWS, REVIEWS, "orders"]
    }

    fn title(&self) -> &'static str {
        "Movie reviews"
    }

    fn functions(&self) -> Functions {
        Functions {
            entry: "movie",
            populate: "movie_populate",
            inspect: "movie_inspect",
            changes: &["movie_review", "movie_list", "movie_list_mine", "order"],
        }
    }

    fn read_request(&self, number: u64) -> Option<Value> {
        let random = random_from(number);
        let (movie, user) = (pick(random >> 16, MOVIES), pick(random >> 32, USERS));
        match random % REVIEW_EVERY {
            0 => None,
            1 => Some(json!(Request::Mine { user })),
            _ => Some(json!(Request::Page { title: title(movie) })),
        }
    }

    fn change_request(&self, id: &str, choice: Choice) -> Value {
        let (movie, user) = match choice {
            Choice::Any(random) => (pick(random, MOVIES), pick(random >> 32, USERS)),
            Choice::Group(group) => (group, group),
        };
        json!(Request::Review(Review {
            id: id.to_owned(),
            title: title(movie),
            user: name(user),
            text: "Quiet  at first, and then   I could not look away. ".repeat(4),
            stars: 1 + movie % 5,
            atomic: choice.is_atomic(),
        }))
    }

    fn audit(&self, answers: &ClientAnswers<Value>, state: &State) -> anyhow::Result<Findings> {
        let (rows, movies) = (state.rows()?, state.objects("movies")?);
        let users = state.objects("users")?;
        Ok(audit(&with_typed_rows(answers)?, &rows, &state.orders, &movies, &users))
    }
}

/// Checks the rows and both kinds of lists, and that each movie has as many stars as its reviews give it.
fn audit(
    answers: &ClientAnswers<Row>,
    rows: &BTreeMap<String, Row>,
    orders: &BTreeMap<String, u32>,
    movies: &BTreeMap<u32, MovieReviews>,
    users: &BTreeMap<u32, Feed>,
) -> Findings {
    let mut findings = Findings::default();
    check_rows(answers, rows, orders, &mut findings);

    let counted = movies.iter().map(|(movie, reviews)| (*movie, reviews.newest.count)).collect();
    let changes = rows.values().map(|row| Change { object: row.movie, number: row.numbers[0] });
    check_changes("movie", &counted, changes, &mut findings);

    let counted = users.iter().map(|(user, reviews)| (*user, reviews.count)).collect();
    let changes = rows.values().map(|row| Change { object: row.user, number: row.numbers[1] });
    check_changes("user", &counted, changes, &mut findings);

    for (movie, reviews) in movies {
        let of_movie = rows.values().filter(|row| row.movie == *movie);
        let stars: u32 = of_movie.map(|row| row.stars).sum();
        if reviews.stars != stars {
            findings.add_contradiction(format!(
                "movie {movie} has {} stars, but its reviews have {stars}",
                reviews.stars
            ));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apps::audit::ClientAnswer;

    const MOVIE: u32 = 1;
    const USER: u32 = 2;

    #[test]
    fn a_review_that_is_listed_twice_is_a_doubled_change_and_too_many_stars() {
        let stamp = Stamp { uuid: String::new(), ns: 0 };
        let text = String::new();
        let row = Row { movie: MOVIE, user: USER, stars: 3, text, stamp, numbers: [1, 1] };
        let rows = [("a".to_owned(), row.clone())].into();
        let answers = [("a".to_owned(), ClientAnswer::Done(row))].into();
        let orders = [("a".to_owned(), 1)].into();

        let mut of_movie = MovieReviews { stars: 3, ..MovieReviews::default() };
        of_movie.newest.add("a");
        let mut of_user = Feed::default();
        of_user.add("a");
        let movies = [(MOVIE, of_movie.clone())].into();
        let users = [(USER, of_user)].into();
        let findings = audit(&answers, &rows, &orders, &movies, &users);
        assert!(findings.clean() && findings.effects == 2, "{findings:?}");

        of_movie.newest.add("a");
        of_movie.stars += 3;
        let movies = [(MOVIE, of_movie)].into();
        let findings = audit(&answers, &rows, &orders, &movies, &users);
        assert_eq!(
            (findings.lost, findings.doubled, findings.contradicted),
            (0, 1, 1),
            "{findings:?}"
        );
    }
}
