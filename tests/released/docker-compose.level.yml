# The released file has no cluster secret, so it creates a cluster only below feature level 5.
services:
  kvorum-1: &earlier
    environment:
      KVORUM_FEATURE_LEVEL: "4"
  kvorum-2: *earlier
  kvorum-3: *earlier
