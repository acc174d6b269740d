// A visit counts once, wherever its call crashes.
#include <cstdlib>
#include <iostream>

#include "app.hpp"

// Whether a call returns this count. Prints what it has done instead.
static bool counts(halfmoon::Test &test, const char *page, std::string_view expected) {
    const auto result = test.call_with_crashes("count", page);
    if (!result) {
        std::cout << page << ": " << test.error_text() << '\n';
    } else if (result->text() != expected) {
        std::cout << page << ": the count is " << result->text() << ", not " << expected << '\n';
    }
    return result && result->text() == expected;
}

int main() {
    halfmoon::Test test(make_app());
    const bool has_passed = counts(test, "home", "1") && counts(test, "home", "2") && counts(test, "shop", "1");
    return has_passed ? EXIT_SUCCESS : EXIT_FAILURE;
}
