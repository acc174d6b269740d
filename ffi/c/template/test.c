/* A visit counts once, wherever its call crashes. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "app.h"

/* Whether a call returns this count. Prints what it has done instead. */
static bool counts(hm_test *test, const char *page, const char *expected) {
    hm_value *result = NULL;
    if (hm_test_call_with_crashes(test, "count", (const uint8_t *)page, strlen(page), &result) != HM_OK) {
        printf("%s: %s\n", page, hm_test_error_text(test));
        return false;
    }

    const char *count = (const char *)hm_value_data(result);
    size_t len = hm_value_len(result);
    bool is_expected = len == strlen(expected) && memcmp(count, expected, len) == 0;
    if (!is_expected) {
        printf("%s: the count is %.*s, not %s\n", page, (int)len, count, expected);
    }
    hm_value_free(result);
    return is_expected;
}

int main(void) {
    hm_test *test = hm_test_new(make_app());
    bool has_passed = counts(test, "home", "1") && counts(test, "home", "2") && counts(test, "shop", "1");
    hm_test_free(test);
    return has_passed ? EXIT_SUCCESS : EXIT_FAILURE;
}
