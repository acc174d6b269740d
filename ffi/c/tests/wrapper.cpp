// Tests halfmoon.hpp, and with it the transactions, the texts of errors and the engine for tests of halfmoon.h.
#include <cstdlib>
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

App make_app() {
    App app;
    app.transactional_table("accounts").table("plain");
    app.function("credit", credit).function("pay", pay).function("mistake", mistake);
    app.function("receipt", [prefix = std::string("receipt ")](Ctx &ctx, Bytes name) -> Status {
        const auto receipt = ctx.side_effect([&] { return prefix + std::string(name.text()); });
        return receipt ? ctx.reply(*receipt) : Status(receipt);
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

    expect(test, "mistake", "throws", HM_REFUSED, "an exception: a bug");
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
    expect(test, "forgetful", "", HM_REFUSED, "operation");

    const Bytes bytes = Bytes::of(ann);
    const bool is_cast = bytes.view<int64_t>() != nullptr || Bytes(bytes.data() + 1, 8).views<int64_t>() ||
                         Bytes(bytes.data(), 9).views<int64_t>();
    failures += is_cast ? 1 : 0;

    App wrong;
    wrong.table(nullptr).function("credit", credit);
    Test of_wrong(std::move(wrong));
    expect(of_wrong, "credit", "", HM_INVALID, "hm_test_new has returned null");
    return failures == 0 ? EXIT_SUCCESS : EXIT_FAILURE;
}
