module load

go 1.19

require oarlock v0.0.0

replace oarlock => ../../../../clients/go
