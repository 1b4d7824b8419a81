collect_ignore = ["cache_only", "with_model"]  # files of the app in a generated project
