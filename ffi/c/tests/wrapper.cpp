// Tests halfmoon.hpp, and with it the transactions, the texts of errors and the engine for tests of halfmoon.h.
#include <cstdlib>
#include <cstring>
#include <iostream>
#include <stdexcept>
#include <string>

#include <halfmoon.hpp>

using halfmoon::App, halfmoon::Bytes, halfmoon::Ctx, halfmoon::Status, halfmoon::Test, halfmoon::Txn;

namespace {

struct alignas(64) Account {
    int64_t cents[8];
};

int failures = 0;

// Calls a function with crashes. `expected` is part of its result, or of its error.
void expect(Test &test, const char *function, Bytes input, int32_t status, std::string_view expected) {
    const auto result = test.call_with_crashes(function, input);
    const std::string_view found = result ? result->text() : test.error_text();
    if (result.code() != status || found.find(expected) == std::string_view::npos) {
        std::cout << function << ' ' << input.text() << ": " << result.code() << ", " << found << '\n';
        failures += 1;
    }
}

void expect_cents(Test &test, const char *key, int64_t cents) {
    const auto value = test.read("accounts", key);
    if (!value || value->view<Account>()->cents[0] != cents) {
        std::cout << key << " does not have " << cents << " cents\n";
        failures += 1;
    }
}

// Takes part in the transaction of its caller.
Status credit(Ctx &ctx, Bytes key) {
    auto draft = ctx.draft<Account>(1);
    if (!draft) {
        return draft;
    }
    (*draft)[0] = Account{{30}};
    return ctx.write_draft("accounts", key, *std::move(draft));
}

// Moves 30 cents from ann to the account that the input names. Some names end the body in their own way.
Status pay(Ctx &ctx, Bytes to) {
    const Status status = ctx.transaction([&](Txn &txn) -> Status {
        const auto both = txn.read_many("accounts", {"ann", to});
        const auto now = txn.now_ns();
        if (!both || !now || *now == 0) {
            return txn.fail("no accounts, or no time");
        }
        if ((*both)[1]) {
            return txn.fail_expected("paid already");
        }
        const int64_t left = (*both)[0].view<Account>()->cents[0] - 30;
        if (!txn.write_at("accounts", "ann", 0, Bytes::of(left)) || !txn.call("credit", to)) {
            return HM_FAILED;
        }
        if (to.text() == "thrower") {
            throw std::runtime_error("the ledger is away");
        }
        if (to.text() == "careless") {
            (void)txn.erase(nullptr, to);
        }
        if (to.text() == "plain") {
            return txn.read("plain", to) ? HM_OK : txn.fail(txn.error_text());
        }
        return left < 0 ? txn.fail("too little money") : HM_OK;
    });
    return status ? ctx.reply("paid") : status;
}

Status mistake(Ctx &ctx, Bytes input) {
    const std::string_view which = input.text();
    const auto effect = []() -> std::string { throw std::runtime_error("no answer"); };
    if (which == "throws") {
        throw std::invalid_argument("a bug");
    }
    if (which == "throws no text") {
        throw std::invalid_argument("\xff");
    }
    return which == "effect"    ? Status(ctx.side_effect(effect))
           : which == "key"     ? ctx.write("plain", Bytes(nullptr, 1), "v")
           : which == "out"     ? Status(hm_now_ns(ctx.handle(), nullptr))
           : which == "level"   ? Status(hm_log(ctx.handle(), 9, "line"))
           : which == "respond" ? Status(hm_respond(ctx.handle(), 200, "text/plain"))
           : which == "sleep"   ? ctx.sleep(1)
           : which == "table"   ? Status(ctx.read("unknown", "k"))
                                : Status(ctx.read("plain", "absent"));
}

// Counts the seconds. With an input, it never sleeps.
Status loop(Ctx &ctx, Bytes input) {
    const auto old = ctx.read_latest("plain", "seconds");
    HALFMOON_TRY(ctx.write("plain", "seconds", Bytes::of(old ? *old->view<uint64_t>() + 1 : 0)));
    HALFMOON_TRY(input.size() == 0 ? ctx.sleep(1000) : Status());
    return ctx.next_round(input);
}

// Lets the feed change in an hour, and returns what it has then.
Status follow(Ctx &ctx, Bytes) {
    const auto seen = ctx.read("feeds", "k");
    HALFMOON_TRY(ctx.spawn_at(*ctx.after(3'600'000), "publish", "news"));
    const auto change = ctx.wait({{"feeds", "promise"}, {"feeds", "k", seen}});
    HALFMOON_TRY(change);
    return ctx.reply(std::to_string(change->index) + std::string(change->value.text()));
}

void expect_true(bool holds, const char *what, const Test &test) {
    if (!holds) {
        std::cout << what << ": " << test.error_text() << '\n';
        failures += 1;
    }
}

void test_clock() {
    const auto publish = [](Ctx &ctx, Bytes news) { return ctx.write("feeds", "k", news); };
    Test test(App().table("plain").watched_table("feeds").function("publish", publish).waits(true)
                  .function("loop", loop).function("follow", follow));
    const auto first = test.start("follow", "");
    expect_true(test.advance(3'500'000) && test.result(*first).is_absent(), "before the hour", test);
    expect_true(test.advance(200'000) && test.result(*first)->text() == "1news", "after the hour", test);
    const auto second = test.start("follow", "");
    expect_true(test.resolve("feeds", "promise", "kept") && test.result(*second)->text() == "0kept", "promise", test);

    const auto looping = test.start("loop", "");
    expect_true(test.advance(10'500) && *test.read("plain", "seconds")->view<uint64_t>() == 10, "rounds", test);
    expect_true(test.cancel(*looping) && test.result(*looping).code() == HM_FAILED, "cancel", test);

    uint64_t sum = 0;
    for (const uint32_t half : *test.read("plain", "seconds")->views<uint32_t>()) {
        sum += half;
    }
    expect_true(sum == 10, "a loop over a temporary", test);
}

// It has gaps after each `side`.
struct Quote {
    uint8_t side;
    double price;
    struct {
        uint16_t lot;
        uint8_t side;
    } last[2];
};

struct Point {
    double x, y;
};

// Sets each field to zero, in memory that was used before.
void clear_fields(Quote &quote) {
    std::memset(&quote, 0xee, sizeof quote);
    quote.side = quote.last[0].side = quote.last[1].side = 0;
    quote.last[0].lot = quote.last[1].lot = 0;
    quote.price = 0;
}

bool is_zero(Bytes bytes) {
    return bytes.size() > 0 && bytes.text().find_first_not_of('\0') == std::string_view::npos;
}

void test_padding() {
    const auto draft = [](Ctx &ctx, Bytes) -> Status {
        auto quotes = ctx.draft<Quote>(3);
        HALFMOON_TRY(quotes);
        std::for_each(quotes->begin(), quotes->end(), clear_fields);
        (*quotes)[2].price = 1;
        return ctx.write_draft("plain", "quotes", *std::move(quotes));
    };
    Test test(App().table("plain").function("draft", draft));
    expect_true(bool(test.call("draft", "")), "a draft", test);
    const auto stored = test.read("plain", "quotes");
    expect_true(is_zero({Bytes(*stored).data(), 2 * sizeof(Quote)}), "the padding of a draft", test);
    expect_true((*stored->views<Quote>())[2].price == 1, "the fields of a draft", test);

    Quote quotes[2];
    std::for_each(quotes, quotes + 2, clear_fields);
    const Quote &&temporary = static_cast<Quote &&>(quotes[0]);
    expect_true(is_zero(Bytes::of(quotes[0])) && is_zero(Bytes::of(quotes)), "padding", test);
    expect_true(is_zero(Bytes::of(static_cast<const Quote &&>(temporary))), "that of a temporary", test);
    quotes[0].last[1].side = 7;
    expect_true(Bytes::of(quotes[0]).view<Quote>()->last[1].side == 7, "a field beside padding", test);
    const Point point{1, 2};
    expect_true(Bytes::of(point).view<Point>() == &point, "no copy without padding", test);
}

App make_app() {
    App app;
    app.transactional_table("accounts").table("plain");
    app.function("credit", credit).function("pay", pay).function("mistake", mistake);
    app.function("receipt", [prefix = std::string("receipt ")](Ctx &ctx, Bytes name) -> Status {
        const auto receipt = ctx.side_effect([&] { return prefix + std::string(name.text()); });
        return receipt ? ctx.reply(*receipt) : Status(receipt);
    });
    app.function("uuid", [](Ctx &ctx, Bytes) -> Status {
        const auto uuid = ctx.uuid();
        HALFMOON_TRY(uuid);
        const std::string &id = *uuid;
        return ctx.reply(std::string{id[8], id[13], id[14], id[18], id[23]});
    });
    app.function("forgetful", [attempts = 0](Ctx &ctx, Bytes) mutable {
        return ctx.write("plain", "k", std::to_string(++attempts));
    });
    return app;
}

} // namespace

int main() {
    Test test(make_app());
    const Account ann{{50}};
    failures += test.write("accounts", "ann", Bytes::of(ann)) ? 0 : 1;

    expect(test, "pay", "thrower", HM_REFUSED, "an exception: the ledger is away");
    expect(test, "pay", "careless", HM_FAILED, "hm_txn_delete: `table` is null");
    expect(test, "pay", "plain", HM_FAILED, "so transactions cannot use it; declare it as `transactional`");
    expect_cents(test, "ann", 50);
    expect(test, "pay", "bob", HM_OK, "paid");
    expect(test, "pay", "bob", HM_FAILED, "paid already");
    expect(test, "pay", "cy", HM_FAILED, "too little money");
    expect_cents(test, "ann", 20);
    expect_cents(test, "bob", 30);
    failures += test.read("accounts", "cy").is_absent() ? 0 : 1;

    expect(test, "mistake", "throws", HM_REFUSED, "an exception: a bug, in ");
    expect(test, "mistake", "throws no text", HM_REFUSED, "an exception");
    expect(test, "mistake", "effect", HM_REFUSED, "an exception: no answer");
    expect(test, "mistake", "key", HM_FAILED, "hm_write: `key` is null but has a length");
    expect(test, "mistake", "out", HM_FAILED, "`out` is null");
    expect(test, "mistake", "level", HM_FAILED, "hm_log: `level` is not from 1 to 4");
    expect(test, "mistake", "respond", HM_FAILED, "this function is no webhook");
    expect(test, "mistake", "sleep", HM_FAILED, "(hm_app_waits)");
    expect(test, "mistake", "table", HM_FAILED, "(hm_app_table)");
    expect(test, "mistake", "absent", HM_FAILED, "returned 1 (HM_ABSENT)");
    expect(test, "receipt", "7", HM_OK, "receipt 7");
    expect(test, "uuid", "", HM_OK, "--4--");
    expect(test, "forgetful", "", HM_REFUSED, "operation");

    const Bytes bytes = Bytes::of(ann);
    const bool is_cast = bytes.view<int64_t>() != nullptr || Bytes(bytes.data() + 1, 8).views<int64_t>() ||
                         Bytes(bytes.data(), 9).views<int64_t>();
    failures += is_cast ? 1 : 0;

    test_clock();
    test_padding();

    App wrong;
    wrong.table(nullptr).function("credit", credit);
    Test of_wrong(std::move(wrong));
    expect(of_wrong, "credit", "", HM_INVALID, "hm_test_new has returned null");
    return failures == 0 ? EXIT_SUCCESS : EXIT_FAILURE;
}
