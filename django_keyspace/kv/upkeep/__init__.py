"""What commands and ``migrate`` do with stored objects: repairing, converting, moving and dumping them."""
