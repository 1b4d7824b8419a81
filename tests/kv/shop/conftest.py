collect_ignore_glob = ["*.py"]  # these modules need the settings beside them
