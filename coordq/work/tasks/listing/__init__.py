"""Lists, counts and selects tasks by filters, without an index of their own."""
