module quotes

go 1.27
