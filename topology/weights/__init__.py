"""Where a model's weights lie, how long they take to travel, and when they should.

`disks` knows each site's layers, and `lines` the rates between sites. From these, `estimate` computes the time until a
plan serves, and `rules` decides by that time.
"""
