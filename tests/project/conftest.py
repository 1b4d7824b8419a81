# The files of the app in a generated project, and a program that runs when it is imported.
collect_ignore = ["cache_only", "with_model", "on_cluster.py", "host_changes.py"]
